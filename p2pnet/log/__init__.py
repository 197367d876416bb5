"""Each network's replicated log, which orders its claims and commits (architecture.md, D6)."""
