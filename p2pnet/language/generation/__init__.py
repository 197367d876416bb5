"""Text generation: prefill and decode, sampling, speculative and constrained decoding."""
