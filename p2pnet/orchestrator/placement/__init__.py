"""Placement of VNodes on hosts: the cost model, replicas and rebalancing."""
