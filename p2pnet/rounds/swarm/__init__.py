"""Rounds without a community: all peers are equal, apply the outer step, and vote on its result."""
