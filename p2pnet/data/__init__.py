"""Training data: reads files and URLs, converts them for a network, and shards them."""
