"""Verification of untrusted hosts' results by recomputation; quarantine; audits."""
