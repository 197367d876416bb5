"""`make bench`: compares p2pnet with hivemind, py-libp2p, torch and others; see
docs/design/performance.md.
"""
