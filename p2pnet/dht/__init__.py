"""The Kademlia distributed hash table (DHT), with S/Kademlia's disjoint paths.

It stores signed records without interpreting them: their validator is injected.
"""
