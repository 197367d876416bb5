"""What only the demo and tests need, such as hosts that stop or lie."""
