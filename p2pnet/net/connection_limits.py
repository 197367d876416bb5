"""Which connections a node ends when there are too many: no IP group crowds out the others.

Identities are free, so strangers count by IP group. The largest group loses its oldest connection.
An idle one is therefore soon replaced, while an honest handshake, which takes milliseconds, gets
through even from the same machine: loopback needs no exception. Pure.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from p2pnet.net.multiaddr import ip_group, of_socket


def group_of(host: str) -> str:
    """The subnet of an IP address; a private or loopback address is a group of its own."""
    return ip_group(host, of_socket(host, 0))


def surplus(groups: Sequence[str], room: int) -> list[int]:
    """Which connections to end so that `room` are left, as places in `groups`.

    Args:
        groups: of each connection, the oldest first.
    """
    if len(groups) <= room:
        return []
    seen: Counter[str] = Counter()
    newer = [0] * len(groups)  # connections of the same group
    for place in range(len(groups) - 1, -1, -1):
        newer[place] = seen[groups[place]]
        seen[groups[place]] += 1
    return sorted(range(len(groups)), key=lambda place: -newer[place])[: len(groups) - room]
