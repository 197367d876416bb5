"""The backend for CPUs: float32 products in tiles, and compiled kernels."""
