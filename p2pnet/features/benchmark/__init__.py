"""`p2pnet doctor --benchmark`, which trains a language model as a volunteer would."""
