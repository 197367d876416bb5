"""Rounds in a community: strangers train, and trusted nodes verify, aggregate and commit."""
