"""Bootstrapping: joining a swarm through bootstrap lists, former members and other DHTs."""
