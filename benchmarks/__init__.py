"""`make bench`: compares p2pnet with hivemind, py-libp2p, torch and others; see
docs/performance.md.
"""
