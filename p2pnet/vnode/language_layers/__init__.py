"""Layers of language models in torch: attention with a KV cache, MoE, quantized weights."""
