"""Turns trained networks into models that run elsewhere, or frozen in the swarm."""
