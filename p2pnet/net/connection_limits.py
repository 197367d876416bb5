"""Chooses the connections to close when there are too many, fairly among IP groups. Sans-I/O.

Identities are free, so unauthenticated connections are counted by IP group, and the largest group
loses its oldest connection. An idle connection is therefore soon evicted, while an honest
handshake, which takes milliseconds, succeeds even from the same machine. So loopback needs no
exception.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from p2pnet.net.multiaddr import ip_group, of_socket


def group_of(host: str) -> str:
    """The subnet of an IP address; a private or loopback address is a group of its own."""
    return ip_group(host, of_socket(host, 0))


def surplus(groups: Sequence[str], room: int) -> list[int]:
    """The indices of the connections to close so that `room` remain.

    Args:
        groups: the IP group of each connection, oldest first.
    """
    if len(groups) <= room:
        return []
    seen: Counter[str] = Counter()
    newer = [0] * len(groups)  # per connection: how many newer ones its group has
    for index in range(len(groups) - 1, -1, -1):
        newer[index] = seen[groups[index]]
        seen[groups[index]] += 1
    return sorted(range(len(groups)), key=lambda index: -newer[index])[: len(groups) - room]
