"""Read-only views of a swarm: status, events, traces, DHT lookups and diagnosis."""
