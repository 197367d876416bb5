"""A job's data: from what the user names to the samples that peers store."""
