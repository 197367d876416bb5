"""The simulated environment: virtual time, machines, links and NAT."""
