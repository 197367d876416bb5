"""Keeps a node's policy up to date with the charter or service that it follows."""
