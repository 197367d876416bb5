"""Tests and times a GPU without a network: `python -m benchmarks.gpu`, or `make gpu`."""
