"""Training with frozen weights that stay on the disk, for machines that lack the memory for them.

`disk_state` reads parts of a state's file, and detects damage. `layer_window` loads each layer
while the one before it computes. `p2pnet.graph.streaming` says what that needs.
"""
