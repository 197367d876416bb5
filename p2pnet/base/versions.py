"""The versions of p2pnet and of its protocol."""

VERSION = "0.8.0"  # of p2pnet, as in pyproject.toml
# Of gossip, gRPC and the arithmetic of training. Nodes work together only if theirs are equal.
PROTOCOL_VERSION = 3
