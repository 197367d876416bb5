"""Charters, and the proposals by which governors change them."""
