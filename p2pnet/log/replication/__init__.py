"""Replication of a network's log among peers, by single-decree Paxos for each slot."""
