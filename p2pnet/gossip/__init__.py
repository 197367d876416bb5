"""Swarm membership by SWIM-style gossip: who is alive, and what each member contributes."""
