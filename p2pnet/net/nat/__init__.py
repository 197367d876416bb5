"""NAT traversal: port mapping, hole punching and relays."""
