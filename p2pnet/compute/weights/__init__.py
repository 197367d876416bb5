"""Frozen weights in their stored formats: on a device, laid out for the CPU's kernels, or on disk.

For machines that lack the memory, `disk_state` reads parts of a state's file, and detects damage.
`layer_window` loads each layer while the one before it computes. `p2pnet.graph.streaming` says what
that needs.
"""
