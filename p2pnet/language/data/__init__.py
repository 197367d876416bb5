"""Training data for language models: records in users' files, and their tokens."""
