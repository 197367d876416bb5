"""Rounds in an open swarm: all peers are equal, apply the outer step, and vote on its result."""
