"""NAT traversal as a node runs it: reachability tests, relays and direct routes."""
