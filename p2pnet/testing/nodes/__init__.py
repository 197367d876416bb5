"""Runs p2pnet's cores and shells on simulated machines."""
