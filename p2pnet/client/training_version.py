"""Names peers in messages."""

from __future__ import annotations

from p2pnet.base.keys import short

NAMED_MAX = 3  # peers in a message


def named_peers(peers: list[str]) -> str:
    """Names the first few of some peers, for a message."""
    return ", ".join(map(short, sorted(peers)[:NAMED_MAX])) + ", ..." * (len(peers) > NAMED_MAX)
