"""The commands for communities, charters, proposals and releases."""
