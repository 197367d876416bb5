"""The simulated world: virtual time, an event queue, machines, and a hash of all events. Pure.

Nothing here uses a real clock or other input from the system: the seed determines the whole run.

Machines run, pause (their input waits), are killed (connections break, and ports refuse) or vanish
(silence), and restart with or without their disk. Their wall clocks are off, and drift.
"""

from __future__ import annotations

import hashlib
import random
import struct
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

from p2pnet.base.keys import KeyPair
from p2pnet.features.sim.environment.links import Links
from p2pnet.features.sim.environment.machine import Clock, Machine, default_addr
from p2pnet.features.sim.environment.nat import Door
from p2pnet.features.sim.environment.wire import Wire

# With fewer machines than this, a core is checked after each of its events (RELIABILITY, "Suite
# rules"); with more, after one event in as many as there are machines.
CHECK_ALL_BELOW = 200

_stamp = struct.Struct("<dIB").pack

Action = Callable[..., object]


class World:
    """One simulated world. Times are in seconds of virtual time, from 0.

    `count_bytes`: serialise DHT messages to count their bytes (membership's are bytes already).
    """

    def __init__(
        self, seed: int = 0, links: Links | None = None, *, count_bytes: bool = False
    ) -> None:
        self.seed = seed
        self.now = 0.0
        self.rng = self.rng_of("world")
        self.links = links if links is not None else Links()
        self.links.rng = self.rng_of("links")
        self.machines: list[Machine] = []
        self.by_id: dict[str, Machine] = {}
        self.by_addr: dict[str, Machine] = {}
        self.doors: dict[str, Door] = {}  # ports of relays that lead elsewhere, by their address
        self.wire = Wire(self, count_bytes=count_bytes)
        self.events = 0  # that were handed to cores
        self._queue: list[tuple[float, int, Action, tuple[Any, ...]]] = []
        self._order = 0
        self._trace = hashlib.blake2b(digest_size=16)
        self._watchers: list[Action] = []

    # Randomness

    def rng_of(self, *names: object) -> random.Random:
        """A separate generator for each use, so that additional uses do not affect others."""
        return random.Random(" ".join(map(str, (self.seed, *names))))

    # Time

    def at(self, when: float, action: Action, *arguments: Any) -> None:
        """Schedules an action; those due at the same time run in the order of calls."""
        self._order += 1
        heappush(self._queue, (when, self._order, action, arguments))

    def after(self, delay_s: float, action: Action, *arguments: Any) -> None:
        """Schedules an action after a delay."""
        self.at(self.now + delay_s, action, *arguments)

    def run_for(self, seconds: float) -> None:
        """Runs the world for this time."""
        self._run_to(self.now + seconds)

    def run(
        self, until: Callable[[], bool], limit_s: float = 60.0, *, every_s: float = 0.0
    ) -> float | None:
        """Runs the world until a condition holds; returns after how long, or None if it never did.

        The condition is evaluated after each event, or every `every_s` seconds.
        """
        start, end = self.now, self.now + limit_s
        queue = self._queue
        while not until():
            if self.now >= end:
                return None
            if every_s:
                self._run_to(min(end, self.now + every_s))
            elif queue and queue[0][0] <= end:
                self._step()
            else:
                self.now = end
        return self.now - start

    def _run_to(self, end: float) -> None:
        queue = self._queue
        while queue and queue[0][0] <= end:
            self._step()
        self.now = end

    def _step(self) -> None:
        when, _, action, arguments = heappop(self._queue)
        if when > self.now:
            self.now = when
        action(*arguments)

    # Machines

    def machine(
        self,
        *,
        clock: Clock | None = None,
        addr: str | None = None,
        peer_id: str | None = None,
        key: KeyPair | None = None,
    ) -> Machine:
        """Adds a running machine. Unless given, its keys depend only on its number.

        `peer_id`: an arbitrary id, for a liar that signs nothing.
        """
        number = len(self.machines)
        machine = Machine(self, number, clock or Clock(), addr or default_addr(number), key)
        machine.peer_id = peer_id or machine.peer_id
        machine.place = (self.links.rng.random(), self.links.rng.random())
        self.machines.append(machine)
        self.by_id[machine.peer_id] = machine
        self.by_addr[machine.addr] = machine
        return machine

    def running(self) -> list[Machine]:
        """The machines that are up and not paused."""
        return [machine for machine in self.machines if machine.running]

    # The trace

    @property
    def trace(self) -> str:
        """The hash, in hex, of all events of all cores so far: which, whose and when."""
        return self._trace.copy().hexdigest()

    def note(self, machine: int, kind: int, payload: bytes) -> bool:
        """Adds a core's event to the trace; returns whether to check the core after it."""
        self.events += 1
        self._trace.update(_stamp(self.now, machine, kind))
        self._trace.update(payload)
        every = 1 if len(self.machines) < CHECK_ALL_BELOW else len(self.machines)
        return self.events % every == 0
