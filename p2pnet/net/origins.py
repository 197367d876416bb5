"""The IP group from which a connection to one of this process's listeners comes.

A node behind NAT passes relayed and hole-punched connections on to its own listeners, where they
would all seem to come from this machine. So their far ends are noted here. These prove little:
this node has dialled them at a stranger's request, and they may be anybody's relay. Thread-safe.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache

from p2pnet.base import clock
from p2pnet.base.core import add_count, keep_latest
from p2pnet.net.connection_limits import group_of
from p2pnet.net.multiaddr import VIA, parse

# A call may still wait in gRPC's queue when its connection ends, so the far end is remembered.
_ENDED_S = 30.0
_ENDED_MAX = 4096

# All by the multiaddr of the socket that connects to the listener. Connections to different
# listeners may come from the same one, so the open ones are counted.
_far_groups: dict[str, str] = {}
_open: dict[str, int] = {}
_ended: dict[str, tuple[str, float]] = {}  # the group, and until when it counts


@contextmanager
def passed_on(local_addr: str, far_host: str) -> Iterator[None]:
    """While it lasts and shortly after, the connection from `local_addr` counts as `far_host`'s.

    It is never mistaken for a direct one from there.
    """
    group = _far_groups[local_addr] = VIA + _group_of(far_host)
    add_count(_open, local_addr, 1)
    try:
        yield
    finally:
        # First, so that another thread finds it in one of the two tables.
        keep_latest(_ended, local_addr, (group, clock.now() + _ENDED_S), _ENDED_MAX)
        add_count(_open, local_addr, -1)
        if local_addr not in _open:
            del _far_groups[local_addr]


def observed_group(addr: str) -> str:
    """The IP group of the connection that a listener has accepted from this multiaddr."""
    if group := _far_groups.get(addr):
        return group
    group, until = _ended.get(addr, ("", 0.0))
    return group if group and clock.now() < until else _group_of(parse(addr).host)


_group_of = lru_cache(maxsize=4096)(group_of)  # called for each RPC
