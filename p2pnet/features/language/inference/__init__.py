"""Fast inference for frozen language models: quantized layers and graph capture."""
