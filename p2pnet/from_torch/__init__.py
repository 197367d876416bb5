"""Converts a torch model to a network by tracing it. Start reading at `models.py`."""
