"""The orchestrator of a community's network: decides who works, and what counts. Sans-I/O."""
