"""Audits, which replay a network's commits on the user's machine."""
