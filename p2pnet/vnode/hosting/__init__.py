"""Hosting VNodes: admission, claims, memory reservations and loading."""
