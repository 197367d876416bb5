"""Governance: charters, proposals, releases and services."""
