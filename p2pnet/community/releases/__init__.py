"""Releases: creating, comparing, listing, signing and pruning them."""
