"""The simulated world: machines and their network, in virtual time. Sans-I/O.

Nothing here reads a real clock or any other system input, so the seed determines the whole run.
Machines run, pause, are killed or vanish, and restart with or without their disk. Their clocks can
be offset and can drift.
"""

from __future__ import annotations

import hashlib
import struct

from p2pnet.base.keys import KeyPair
from p2pnet.testing.environment.dialing import Connector
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.machine import BaseMachine, Clock, Phase, default_addr
from p2pnet.testing.environment.scheduler import Scheduler
from p2pnet.testing.environment.wire import Wire

# With fewer machines than this, a core's invariants are checked after every event. With N machines
# or more, they are checked after every Nth event of the simulation.
CHECK_ALL_BELOW = 200

_stamp = struct.Struct("<dIB").pack


class Machine(BaseMachine):
    """A machine in a `World`. Created by `World.machine`."""

    def __init__(
        self, world: World, number: int, clock: Clock, addr: str, key: KeyPair | None
    ) -> None:
        super().__init__(world, number, clock, addr, key)
        self.world = world

    def seen_at(self, peer_id: str) -> str:
        """The observed address of a peer."""
        connection = self.connections.get(peer_id)
        return self.world.by_id[peer_id].addr if connection is None else connection.addr

    def move(self, addr: str) -> None:
        """Changes its address. Call this while the machine is off."""
        del self.world.wire.by_addr[self.addr]
        self.addr, self.addrs = addr, (addr,)
        self.world.wire.by_addr[addr] = self

    def kill(self) -> None:
        """Kills the process (kill -9). Its peers see their connections close."""
        if self.alive:
            self.world.wire.killed(self)
            self._end(Phase.DOWN)

    def restart(self, *, keep_disk: bool = True) -> None:
        """Starts a new process, after killing the old one if necessary."""
        self.kill()
        self.phase = Phase.UP
        self.boots += 1
        if not keep_disk:
            self.disk.clear()
        for program in self.programs.values():
            program.boot()
        for action in self.on_boot:
            action()


class World(Scheduler):
    """One discrete-event simulation.

    `count_bytes` serializes DHT messages to count their bytes (gossip messages are always counted).
    """

    def __init__(
        self, seed: int = 0, links: Links | None = None, *, count_bytes: bool = False
    ) -> None:
        super().__init__(seed)
        self.rng = self.rng_of("world")
        self.links = links if links is not None else Links()
        self.links.rng = self.rng_of("links")
        self.machines: list[Machine] = []
        self.by_id: dict[str, Machine] = {}
        self.wire = Wire(self, self.links, lambda wire: Connector(wire).dial, count_bytes)
        self.blob_scale = 1  # see `nodes.rpc.scaled_blobs`
        self.events = 0  # the number of events passed to cores
        self._trace = hashlib.blake2b(digest_size=16)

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
        self.wire.by_addr[machine.addr] = machine
        return machine

    def power_off(self) -> None:
        """Ends the processes of all machines."""
        for machine in self.machines:
            machine.vanish()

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
