"""The client's side of training: feeding batches, resuming runs, and detached jobs."""
