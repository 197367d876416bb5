"""The commands that run and manage this machine's node."""
