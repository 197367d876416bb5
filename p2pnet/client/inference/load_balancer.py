"""Spreads inference requests and sessions over the replicas of a network. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean

from p2pnet.base.core import add_count, keep_latest
from p2pnet.vnode.inference.recent_sessions import RecentSessions

FAILURE_LATENCY_S = 10.0
FAILED_HOST_S = 10.0  # for how long a host that has failed is the last choice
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


class SessionBalancer:
    """Least connections with session affinity: a session stays where its KV cache is.

    A host's load is what it has last reported of other clients, plus this client's own sessions.
    So a burst of new sessions is spread before any host has seen them.
    """

    def __init__(self) -> None:
        self._own = RecentSessions()
        self._others: dict[str, int] = {}  # by host that has answered the last poll
        self._avoid_until: dict[str, float] = {}

    def is_placed(self, session: bytes, hosts: Sequence[str]) -> bool:
        """Whether a session is on one of these hosts."""
        return self._own.host_of(session) in hosts

    def reported(self, sessions: Mapping[str, int], now: float) -> None:
        """Takes the hosts' loads. Those that are missing become the last choice."""
        own = self._own.counts(now)
        self._others = {host: max(0, count - own[host]) for host, count in sessions.items()}

    def failed(self, host: str, now: float) -> None:
        keep_latest(self._avoid_until, host, now + FAILED_HOST_S, _ROUTES_MAX)

    def should_move(self, session: bytes, now: float) -> bool:
        """Whether a session that is cheap to restart should leave its host for a less loaded one.

        Its random id decides, so that all clients together move only the host's excess.
        """
        own, host = self._own.counts(now), self._own.host_of(session)
        loads = {each: own[each] + others for each, others in self._others.items()}
        if host is None or host not in loads or loads[host] < min(loads.values()) + 2:
            return False
        return session[0] / 256 < 1 - fmean(loads.values()) / loads[host]

    def choose(self, session: bytes, hosts: Sequence[str], now: float) -> int:
        """Returns the index of the host for a session's next chunk. Its random id breaks ties."""
        host = self._own.host_of(session)
        if host is None or host not in hosts:
            own, first = self._own.counts(now), session[-1] % len(hosts)

            def load(each: str) -> tuple[bool, bool, int]:
                has_failed = now < self._avoid_until.get(each, now)
                return has_failed, each not in self._others, own[each] + self._others.get(each, 0)

            host = min((*hosts[first:], *hosts[:first]), key=load)
        self._own.used(session, host, now)
        return hosts.index(host)
