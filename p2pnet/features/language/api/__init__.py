"""Doors for programs and browsers that speak HTTP."""
