"""The HTTP API for language models, compatible with OpenAI's and Anthropic's."""
