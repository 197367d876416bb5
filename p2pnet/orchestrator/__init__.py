"""The orchestrator: a network's leader, which places VNodes, decides steps and handles failures."""
