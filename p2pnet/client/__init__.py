"""A client's connection to a swarm: it finds, submits and calls networks, and stores datasets.

Begin with `session`. The public classes are in `p2pnet.api`.
"""
