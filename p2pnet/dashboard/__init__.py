"""Live views of the swarm: the web dashboard, `p2pnet top` and Prometheus metrics."""
