"""Moves a community's networks and data to other trusted nodes, or to a fork."""
