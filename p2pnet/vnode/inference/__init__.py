"""Inference on a host: request batching, sessions and serving."""
