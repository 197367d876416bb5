"""Language-model inference on a host: prefill and decode, kernel layers, graph capture."""
