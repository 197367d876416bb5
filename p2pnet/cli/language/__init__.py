"""The commands `import`, `merge`, `chat`, `generate` and `api`."""
