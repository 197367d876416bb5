"""The PNode: assembles networking, gossip and the DHT, and loads roles. Start with `pnode`."""
