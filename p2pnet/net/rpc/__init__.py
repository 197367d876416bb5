"""gRPC between peers: TLS channels, caller authentication and rate limits."""
