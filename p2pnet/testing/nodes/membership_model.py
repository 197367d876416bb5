"""A model of the failure detector: each machine's view is delayed and sometimes wrong. Sans-I/O.

It serves runs that do not test membership itself; `GossipNode` runs the real core.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from p2pnet.gossip.gossip_events import MemberChanged
from p2pnet.testing.environment.machine import Phase
from p2pnet.testing.environment.world import Machine, World
from p2pnet.testing.nodes.gossip_node import GossipNode

_POLL_S = 0.5

# Called with (peer id, alive) when a peer joins or fails.
Changed = Callable[[str, bool], None]


class View(Protocol):
    """One machine's view of the membership."""

    watchers: list[Changed]

    def alive(self) -> Sequence[str]:
        """The live members, sorted, including this machine."""


class MembershipOracle:
    """Updates every machine's view after a random delay in the range `late_s`.

    `wrong` is the rate, per machine and second, of temporary false positives.
    """

    def __init__(self, world: World, late_s: tuple[float, float], wrong: float) -> None:
        self.world = world
        self.machines = machines = list(world.machines)  # without feeders, which are added later
        self.late_s = late_s
        self.wrong = wrong
        self.rng: random.Random = world.rng_of("views")
        peers = [machine.peer_id for machine in machines]
        self.views = {machine.number: OracleView(machine, peers) for machine in machines}
        self._last: dict[tuple[int, int], bool] = {}  # by (observer, subject); missing means True
        self._up = [True] * len(self.machines)
        self._any_cut = False
        world.after(_POLL_S, self._poll)

    def suspect(self, observer: Machine, other: Machine, for_s: float) -> None:
        """Makes `observer` consider `other` failed, until that is refuted after `for_s`."""
        self.views[observer.number].set(other.peer_id, False)
        self.world.after(for_s, self._notify, (observer.number, other.number), other.peer_id)

    def _poll(self) -> None:
        links = self.world.links
        up_now = [machine.phase is Phase.UP for machine in self.machines]
        is_cut = links.any_cut
        if up_now != self._up or is_cut or self._any_cut:
            self._compare(up_now)
        self._up, self._any_cut = up_now, is_cut
        if self.wrong:
            self._inject_false_positives()
        self.world.after(_POLL_S, self._poll)

    def _compare(self, up_now: Sequence[bool]) -> None:
        links, last = self.world.links, self._last
        for observer in self.machines:
            if not observer.alive:
                continue
            for other, up in zip(self.machines, up_now, strict=True):
                seen = up and not links.is_cut(other.number, observer.number)
                at = observer.number, other.number
                if other is not observer and last.get(at, True) is not seen:
                    last[at] = seen
                    late_s = self.rng.uniform(*self.late_s)
                    self.world.after(late_s, self._notify, at, other.peer_id)

    def _inject_false_positives(self) -> None:
        for observer in self.machines:
            if self.rng.random() < self.wrong * _POLL_S:
                other = self.rng.choice(self.machines)
                if other is not observer:
                    self.suspect(observer, other, self.rng.uniform(*self.late_s))

    def _notify(self, at: tuple[int, int], peer_id: str) -> None:
        self.views[at[0]].set(peer_id, self._last.get(at, True))


class OracleView:
    """One machine's view in the model. It survives restarts, as if synced from a bootstrap peer."""

    def __init__(self, machine: Machine, alive: Iterable[str]) -> None:
        self.watchers: list[Changed] = []
        self._machine = machine
        self._alive = dict.fromkeys(alive)

    def alive(self) -> Sequence[str]:
        return sorted(self._alive)

    def set(self, peer_id: str, alive: bool) -> None:
        """Marks a peer as alive or failed."""
        if (peer_id in self._alive) is alive:
            return
        if alive:
            self._alive[peer_id] = None
        else:
            del self._alive[peer_id]
        machine = self._machine
        for watcher in self.watchers:
            machine.dispatch(machine.boots, watcher, peer_id, alive)


class GossipView:
    """A view backed by the real membership core."""

    def __init__(self, node: GossipNode) -> None:
        self.watchers: list[Changed] = []
        self._node = node
        node.watchers.append(self._changed)

    def alive(self) -> Sequence[str]:
        return sorted({*self._node.live(), self._node.peer_id})

    def _changed(self, node: GossipNode, change: MemberChanged) -> None:
        before = change.old is not None and change.old.live
        if change.peer_id == node.peer_id or before is change.new.live:
            return
        machine = node.machine
        for watcher in self.watchers:
            machine.after(0.0, watcher, change.peer_id, change.new.live)
