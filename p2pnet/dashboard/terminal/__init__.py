"""Terminal interfaces: the live status rows of `p2pnet join`, and `p2pnet top`."""
