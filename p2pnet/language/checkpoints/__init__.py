"""Reads published checkpoints: safetensors, GGUF and the Hugging Face hub."""
