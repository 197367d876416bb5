"""The commands for governance."""
