"""Versions that nodes advertise. Idle nodes import this, but not the code that they describe."""

VERSION = "0.7.0"  # of p2pnet, as in pyproject.toml
# Of gossip, gRPC and the arithmetic of training. Nodes work together only if theirs are equal.
PROTOCOL_VERSION = 2
