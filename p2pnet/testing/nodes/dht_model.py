"""DHT record access for a simulated machine, through the real DHT or a simple model. Sans-I/O.

In the model, records can be late, lost or stale. It serves runs that do not test the DHT itself.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Protocol

from p2pnet.dht import dht_events as ev
from p2pnet.errors import UnreachableError
from p2pnet.records.record import OpenRecord
from p2pnet.records.validators import open_record
from p2pnet.testing.environment.event_loop import running
from p2pnet.testing.environment.world import Machine, World
from p2pnet.testing.nodes.dht_node import DhtNode
from p2pnet.v1 import common_pb2

_REPUBLISH_S = 2.0
_RECORD_S = 60.0
_DELAY_S = 0.5  # at most
_LOSS = 0.1  # of updates, in addition to those that partitions block


class Records(Protocol):
    """One machine's access to DHT records."""

    async def find(self, key: bytes, timeout_s: float) -> Sequence[OpenRecord]:
        """Returns the records under a key, newest first."""

    async def keep(self, key: bytes, make: Callable[[], common_pb2.Signed]) -> int:
        """Publishes a record and keeps renewing it. Returns the number of holders."""

    def drop(self, key: bytes) -> None:
        """Stops renewing a record."""


class DhtRecords:
    """Records in the real Kademlia core, accessed through the machine's node."""

    def __init__(self, node: DhtNode) -> None:
        self._node = node

    async def find(self, key: bytes, timeout_s: float) -> Sequence[OpenRecord]:
        result = await self.ask(lambda op_id: ev.Get(op_id, key, timeout_s))
        return result.records if isinstance(result, ev.Records) else ()

    async def keep(self, key: bytes, make: Callable[[], common_pb2.Signed]) -> int:
        machine = self._node.machine

        def record() -> OpenRecord:
            return open_record(make(), key, machine.wall_ms, is_ours=True)

        result = await self.ask(lambda op_id: self._node.keeping(key, record, op_id))
        return result.holders if isinstance(result, ev.Stored) else 0

    def drop(self, key: bytes) -> None:
        self._node.stop_renewing(key)

    async def ask(self, make: Callable[[int], ev.Event]) -> ev.Result:
        """Runs the operation `make(op_id)`. Raises UnreachableError if it fails."""
        loop = running()
        answer = loop.create_future()

        def done(result: ev.Result) -> None:
            if not answer.done():
                loop.enter(answer.set_result, result)

        self._node.start(make, done)
        result: ev.Result = await answer
        if isinstance(result, ev.Failed):
            raise UnreachableError(f"the DHT request failed: {result.reason}")
        return result


class ModelDht:
    """The DHT model: every machine has an eventually consistent copy of one map."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng: random.Random = world.rng_of("hints")
        self._copies: dict[tuple[int, bytes], tuple[OpenRecord, float]] = {}  # with its expiry time

    def put(self, machine: Machine, record: OpenRecord) -> None:
        """Stores a record, which expires unless it is put again."""
        world, rng, until = self._world, self._rng, self._world.now + _RECORD_S
        for other in world.machines:
            if other is machine:
                self._arrive(other, record, until)
                continue
            lost = rng.random() < _LOSS
            if not lost and not world.links.is_cut(machine.number, other.number):
                late_s = rng.uniform(0.0, _DELAY_S)
                world.after(late_s, self._arrive, other, record, until)

    def get(self, machine: Machine, key: bytes) -> OpenRecord | None:
        """Returns this machine's copy of a record, unless it has expired."""
        record, until = self._copies.get((machine.number, key), (None, 0.0))
        return record if until > self._world.now else None

    def _arrive(self, machine: Machine, record: OpenRecord, until: float) -> None:
        at = machine.number, record.key
        known, ends = self._copies.get(at, (record, 0.0))
        newer = (known.term, known.sequence) <= (record.term, record.sequence)
        if newer or ends <= self._world.now:
            self._copies[at] = record, until


class ModelRecords:
    """Records in the DHT model."""

    def __init__(self, machine: Machine, hints: ModelDht) -> None:
        self._machine = machine
        self._hints = hints
        self._renewed: dict[bytes, None] = {}

    async def find(self, key: bytes, timeout_s: float) -> Sequence[OpenRecord]:
        found = self._hints.get(self._machine, key)
        return () if found is None else (found,)

    async def keep(self, key: bytes, make: Callable[[], common_pb2.Signed]) -> int:
        self._renewed[key] = None
        self._publish(open_record(make(), key, self._machine.wall_ms))
        return 1

    def drop(self, key: bytes) -> None:
        self._renewed.pop(key, None)

    def _publish(self, record: OpenRecord) -> None:
        if self._machine.alive and record.key in self._renewed:
            self._hints.put(self._machine, record)
            self._machine.after(_REPUBLISH_S, self._publish, record)
