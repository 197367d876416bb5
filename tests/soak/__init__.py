"""`make soak`: six real nodes work under faults for a given time, and must not leak (R25)."""
