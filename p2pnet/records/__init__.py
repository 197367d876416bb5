"""Signed statements that peers publish, and the validators that every peer runs on them."""
