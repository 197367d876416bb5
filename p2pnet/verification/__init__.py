"""Verification of synchronous steps by recomputation; hosts' reputations and standings."""
