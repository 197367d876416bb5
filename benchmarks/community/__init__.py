"""Whether more volunteers give a better model sooner: `python -m benchmarks --only community`."""
