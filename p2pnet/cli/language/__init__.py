"""The commands `import`, `chat`, `generate` and `api`."""
