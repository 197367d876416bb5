"""What a chat model learns and forgets: the data that it rehearses, and comparisons of replies."""
