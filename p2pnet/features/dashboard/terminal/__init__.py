"""What people see in a terminal: the live part of `p2pnet join`, and `p2pnet top`."""
