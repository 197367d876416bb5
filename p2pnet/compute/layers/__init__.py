"""The catalogue's layers, implemented in torch."""
