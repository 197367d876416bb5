"""The float32 operations from which backends are made, in torch."""
