"""Founding a community, and its members' invitations, bans and credits."""
