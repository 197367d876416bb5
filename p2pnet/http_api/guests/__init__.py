"""Lets people without a node chat and suggest corrections, by a link that a member can revoke."""
