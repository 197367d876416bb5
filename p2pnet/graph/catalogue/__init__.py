"""The layer types that a network may use, with their shape and cost formulas."""
