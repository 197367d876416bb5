"""Features built on the core, one package each. The core finds them in `p2pnet.wiring`."""
