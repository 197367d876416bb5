"""Serves networks to hivemind as experts, and calls hivemind's experts."""
