"""Measures how much this host sends over each graph edge that crosses hosts. Sans-I/O.

Rates are exponential moving averages: one number per edge, without a timer or window.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field

from p2pnet.base.core import keep_latest

MEAN_S = 5.0  # the time constant
_LEAST = 1.0  # bytes/s; lower rates are not reported
NETWORKS_MAX = 256
EDGES_MAX = 4096  # per network


@dataclass(slots=True)
class Sent:
    """The traffic of one network since the node started."""

    network: str
    size_bytes: int = 0
    # rate, and its time
    edges: dict[tuple[str, str], tuple[float, float]] = field(default_factory=dict)


class Traffic:
    """Counts outgoing tensor bytes, by network and edge."""

    def __init__(self) -> None:
        self.networks: dict[str, Sent] = {}  # by network id

    def add(self, network_id: str, name: str, edge: tuple[str, str], size: int, now: float) -> None:
        """Records bytes delivered to another host; `edge` is (sending VNode, receiving VNode)."""
        sent = self.networks.get(network_id)
        if sent is None:
            sent = Sent(name)
            keep_latest(self.networks, network_id, sent, NETWORKS_MAX)
        sent.size_bytes += size
        rate = _decayed(sent.edges.get(edge, (0.0, now)), now) + size / MEAN_S
        keep_latest(sent.edges, edge, (rate, now), EDGES_MAX)

    def rates(self, network_id: str, now: float) -> Iterator[tuple[str, str, float]]:
        """Yields (source, destination, bytes/s) for each active edge of a network."""
        sent = self.networks.get(network_id)
        for (source, vnode), last in () if sent is None else sent.edges.items():
            if (rate := _decayed(last, now)) >= _LEAST:
                yield source, vnode, rate


def _decayed(last: tuple[float, float], now: float) -> float:
    rate, at = last
    return rate * math.exp((at - now) / MEAN_S)
