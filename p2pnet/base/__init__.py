"""Shared basics: clocks, keys, the data dir, and the interface and driver of sans-I/O cores."""
