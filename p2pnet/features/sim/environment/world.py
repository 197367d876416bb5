"""The simulated world: machines and their network, in virtual time. Sans-I/O.

Nothing here reads a real clock or any other system input, so the seed determines the whole run.
Machines run, pause, are killed or vanish, and restart with or without their disk. Their clocks can
be offset and can drift.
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

# With fewer machines than this, a core's invariants are checked after every event. With N machines
# or more, they are checked after every Nth event of the simulation.
CHECK_ALL_BELOW = 200

_stamp = struct.Struct("<dIB").pack

Action = Callable[..., object]


class World:
    """One discrete-event simulation. Times are in virtual seconds, starting at 0.

    `count_bytes` serializes DHT messages to count their bytes (gossip messages are always counted).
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
        self.events = 0  # the number of events passed to cores
        self._queue: list[tuple[float, int, Action, tuple[Any, ...]]] = []
        self._order = 0
        self._trace = hashlib.blake2b(digest_size=16)
        self._watchers: list[Action] = []

    # Randomness

    def rng_of(self, *names: object) -> random.Random:
        """Returns a generator for one purpose, so that adding a purpose does not affect others."""
        return random.Random(" ".join(map(str, (self.seed, *names))))

    # Time

    def at(self, when: float, action: Action, *arguments: Any) -> None:
        """Schedules an action. Actions due at the same time run in FIFO order."""
        self._order += 1
        heappush(self._queue, (when, self._order, action, arguments))

    def after(self, delay_s: float, action: Action, *arguments: Any) -> None:
        """Schedules an action after a delay."""
        self.at(self.now + delay_s, action, *arguments)

    def run_for(self, seconds: float) -> None:
        """Advances virtual time by `seconds`."""
        self._run_to(self.now + seconds)

    def run(
        self, until: Callable[[], bool], limit_s: float = 60.0, *, every_s: float = 0.0
    ) -> float | None:
        """Runs until a condition holds. Returns the elapsed time, or None on timeout.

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
        """Adds a running machine. By default its key is derived from its number.

        `peer_id` overrides the id, for a Byzantine peer that signs nothing.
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
        """A hex digest of all cores' events so far: their content, machine and time."""
        return self._trace.copy().hexdigest()

    def note(self, machine: int, kind: int, payload: bytes) -> bool:
        """Adds a core's event to the trace. Returns whether to check the core's invariants."""
        self.events += 1
        self._trace.update(_stamp(self.now, machine, kind))
        self._trace.update(payload)
        every = 1 if len(self.machines) < CHECK_ALL_BELOW else len(self.machines)
        return self.events % every == 0
