"""The commands for verification."""
