"""Spreads inference requests over the replicas of a network. Sans-I/O."""

from __future__ import annotations

from collections.abc import Sequence

from p2pnet.base.core import add_count, keep_latest

FAILURE_LATENCY_S = 10.0
_LATENCY_DECAY = 0.95  # a route's latency estimate decays by this when another is chosen
_ROUTES_MAX = 256


class LoadBalancer:
    """Picks the route with the lowest expected latency.

    Estimates decay, so a route that was slow or has failed is eventually tried again.
    """

    def __init__(self, turn: int) -> None:
        self._turn = turn  # round-robin counter that breaks ties
        self._took_s: dict[str, float] = {}  # by route: recent latency, without queueing
        self._asked: dict[str, int] = {}  # by route: requests in flight

    def choose(self, routes: Sequence[str]) -> int:
        """Returns the index of the next request's route. The caller must then call `ended`."""
        self._turn += 1
        order = [(self._turn + number) % len(routes) for number in range(len(routes))]
        quickest = min(
            (self._took_s[route] for route in routes if route in self._took_s), default=0.0
        )
        chosen = min(order, key=lambda number: self._wait(routes[number], quickest))
        for route in routes:
            if route != routes[chosen] and route in self._took_s:
                self._took_s[route] *= _LATENCY_DECAY
        add_count(self._asked, routes[chosen], 1)
        return chosen

    def ended(self, route: str, took_s: float) -> None:
        """Records a request's latency. Pass FAILURE_LATENCY_S for a failure."""
        if took_s < FAILURE_LATENCY_S:
            took_s /= self._asked[route]  # concurrent requests queue behind each other
            took_s = (self._took_s.get(route, took_s) + took_s) / 2
        add_count(self._asked, route, -1)
        keep_latest(self._took_s, route, took_s, _ROUTES_MAX)

    def _wait(self, route: str, unknown_s: float) -> tuple[float, int]:
        asked = self._asked.get(route, 0)
        return self._took_s.get(route, unknown_s) * (asked + 1), asked
