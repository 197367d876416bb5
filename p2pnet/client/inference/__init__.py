"""The client's side of inference: batching, and routing requests to hosts."""
