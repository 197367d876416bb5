"""Membership in a hivemind swarm: its daemon and its DHT."""
