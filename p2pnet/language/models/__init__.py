"""Model families, each as a function from a checkpoint's config to a network."""
