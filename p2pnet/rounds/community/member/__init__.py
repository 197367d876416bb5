"""A member of a community: does the work that the orchestrator asks for, and decides nothing."""
