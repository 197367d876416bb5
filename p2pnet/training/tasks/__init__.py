"""Applies a language model to the rows of a table, and scores its whole replies."""
