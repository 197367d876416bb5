"""The backends, each of which owns all that depends on one kind of device."""
