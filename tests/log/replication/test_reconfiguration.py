"""Paxos safety under reconfiguration: one entry per slot, despite races and faults.

The real cores (replica, proposer, reader) run on a network that loses, duplicates, delays and
reorders messages. Replicas go offline for long and restart from their disks, all of them are
replaced one by one, and writers lose their state. Mutants show that the same schedules catch a
replica or writer that breaks a rule.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import log_helpers as given
import pytest
from scale import SCALE

from p2pnet.base.core import Tick
from p2pnet.base.keys import KeyPair, sha256
from p2pnet.errors import RemoteError
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.log.new_entries import new_checkpoint
from p2pnet.log.replication import proposer as writing
from p2pnet.log.replication import reader as reading
from p2pnet.log.replication import replica_store
from p2pnet.log.replication.quorum import add_proof, majority
from p2pnet.log.replication.replica import (
    Effect,
    Event,
    Forget,
    LogReplica,
    Persist,
    Reply,
    Requested,
)
from p2pnet.log.replication.replica_store import to_key
from p2pnet.v1 import common_pb2, log_pb2

POOL = [given.key(number) for number in range(11, 18)]  # candidate replicas
NAMES = given.keys_of(POOL)
PAIRS = {pair.peer_id: pair for pair in POOL}
MANIFEST = given.manifest(anybody=True, log_replicas=NAMES[:3])
NETWORK = given.network_of(MANIFEST)


class Forgetful(LogReplica):
    """A mutant that forgets its promises."""

    def handle(self, event: Event, now: float) -> list[Effect]:
        for log in self._logs.values():
            log.promised = log.accepted
        return super().handle(event, now)


class NonPersistingReplica(LogReplica):
    """A mutant that replies without persisting anything."""

    def handle(self, event: Event, now: float) -> list[Effect]:
        return [effect for effect in super().handle(event, now) if isinstance(effect, Reply)]


class NonReportingReplica(LogReplica):
    """A mutant that does not report what it has accepted."""

    def handle(self, event: Event, now: float) -> list[Effect]:
        effects = super().handle(event, now)
        for effect in effects:
            message = effect.message if isinstance(effect, Reply) else None
            if isinstance(message, log_pb2.PrepareReply) and not message.decided:
                message.ClearField("accepted")
                message.ClearField("entry")
        return effects


class WithoutFloor(LogReplica):
    """A mutant that forgets the promises of evicted logs."""

    def _admit(self, *args: Any) -> list[Effect]:
        effects = super()._admit(*args)
        self._floor = None
        return [e for e in effects if not isinstance(e, Persist) or e.network_id == NETWORK]


class WithoutTombstones(LogReplica):
    """A mutant that forgets in which evicted logs it has voted."""

    def _admit(self, *args: Any) -> list[Effect]:
        effects = super()._admit(*args)
        self._gone = {}
        return [e for e in effects if not isinstance(e, Persist) or e.network_id != NETWORK]


class Successor(writing.Proposer):
    """A mutant that uses the acceptors named by its own entry instead of the previous one."""

    def __init__(self, me: str, history: History, entry: common_pb2.Signed, **more: Any) -> None:
        super().__init__(me, history, entry, **more)
        self._replicas = tuple(parse_entry(entry).log_replicas)
        self._majority = majority(self._replicas)
        self._seen = dict.fromkeys(self._replicas, 0)


@dataclass
class Writer:
    """Reads the log, then appends entry after entry; a restart wipes its state."""

    pair: KeyPair
    history: History = field(default_factory=lambda: History(NETWORK))
    proofs: dict[int, log_pb2.Proof] = field(default_factory=dict)
    core: Any = None
    read: bool = False  # since its last restart


class World:
    """Records every acceptance and every reported decision, for the safety check."""

    def __init__(
        self,
        seed: int,
        kind: type[LogReplica] = LogReplica,
        proposer: type[writing.Proposer] = writing.Proposer,
        crowded: bool = False,
    ) -> None:
        self.rng = random.Random(seed)
        self.kind, self.proposer, self.crowded = kind, proposer, crowded
        self.log_replicas = {name: kind(PAIRS[name]) for name in NAMES}
        self.disks: dict[str, dict[tuple[str, int], bytes]] = {name: {} for name in NAMES}
        self.asleep: dict[str, int] = {}  # until which step
        self.now, self.steps, self.entries, self.went = 0.0, 0, 0, 0
        self.wire: list[tuple[str, Writer, Any, Any]] = []
        self.accepted: dict[tuple[object, ...], dict[str, None]] = {}
        self.chosen: dict[int, dict[bytes, None]] = {}  # by a quorum's votes, or as reported
        self.by_digest: dict[bytes, log_pb2.LogEntry] = {}
        self.writers = [Writer(given.key(1 + number)) for number in range(3)]
        if crowded:  # a log that has only promises is evicted while they race for its first slot
            for writer in self.writers:
                self.begin(writer)

    def step(self, loss: float) -> None:
        self.steps += 1
        choice = self.rng.random()
        if self.crowded and self.rng.random() < 0.05:
            self.crowd(self.rng.choice(NAMES))
        if loss and choice < 0.02:
            name = self.rng.choice(NAMES)
            self.log_replicas[name] = self.kind.load(PAIRS[name], self.disks[name])
        elif loss and choice < 0.04:
            self.asleep[self.rng.choice(NAMES)] = self.steps + self.rng.randrange(200)
        elif loss and choice < 0.05:
            number = self.rng.randrange(len(self.writers))
            self.writers[number] = Writer(self.writers[number].pair)
        elif choice < 0.15 or not self.wire:
            self.tick(self.rng.choice(self.writers))
        else:
            self.deliver(loss)

    def tick(self, writer: Writer) -> None:
        if writer.core is None:
            self.begin(writer)
        elif (deadline := writer.core.deadline()) is not None:
            self.now = max(self.now, deadline)
            self.carry(writer, writer.core, writer.core.handle(Tick(), self.now))

    def begin(self, writer: Writer) -> None:
        history = writer.history
        # Eviction endangers the early slots, for which only a writer that has not read proposes.
        reads_first = not writer.read and not self.crowded
        if reads_first or self.rng.random() < 0.2:
            writer.read = True
            writer.core = reading.LogReader(history, first=NAMES[:3], hints=NAMES, rounds_max=2)
            begin: Any = reading.Begin()
        else:
            self.entries += 1
            mine = history.orchestrator == writer.pair.peer_id
            shorter = new_checkpoint(history, writer.pair, now_ms=0) if mine else None
            entry = shorter or given.claim(
                history,
                writer.pair,
                MANIFEST,
                log_replicas=self.next_log_replicas(history.log_replicas or NAMES[:3]),
                reason=f"try {self.entries}",
            )
            writer.core = self.proposer(
                writer.pair.peer_id,
                history,
                entry,
                rng=self.rng,
                proofs=writer.proofs,
                rounds_max=4,
            )
            begin = writing.Begin()
        self.carry(writer, writer.core, writer.core.handle(begin, self.now))

    def next_log_replicas(self, log_replicas: Sequence[str]) -> list[str]:
        """Replaces one replica; a set of one, or one that grows to five, gains two."""
        wanted = self.rng.choice([len(log_replicas), len(log_replicas), 1, 3, 5])
        if self.crowded and any(name in NAMES[:3] for name in log_replicas):
            return NAMES[3:6]  # the first replicas may evict the log once it has left them
        stay = self.rng.sample(list(log_replicas), min(wanted, max(1, len(log_replicas) - 1)))
        others = [name for name in NAMES if name not in stay]
        return sorted(stay + self.rng.sample(others, wanted - len(stay)))

    def carry(self, writer: Writer, core: Any, effects: Sequence[object]) -> None:
        core.check()
        for effect in effects:
            if isinstance(effect, writing.Send | reading.Ask):
                self.wire.append(("to", writer, core, effect))
                continue
            if isinstance(effect, reading.Found):
                add_proof(writer.proofs, effect.entry, effect.proof)
                self.observe(effect.entry)
            elif isinstance(effect, writing.Decided):
                add_proof(writer.proofs, effect.entry, effect.proof)
                self.observe(effect.entry)
                writer.history.add(effect.entry)
                writer.core = None
            else:
                writer.core = None

    def deliver(self, loss: float) -> None:
        index = self.rng.randrange(len(self.wire))
        direction, writer, core, message = self.wire[index]
        if self.rng.random() > loss / 2:  # otherwise it is duplicated
            self.wire[index] = self.wire[-1]
            self.wire.pop()
        if self.rng.random() < loss:
            return
        if direction == "back":
            if core is writer.core:
                self.carry(writer, core, core.handle(message, self.now))
        elif self.asleep.get(message.log_replica, 0) < self.steps or not loss:
            self.serve(writer, core, message)

    def serve(self, writer: Writer, core: Any, message: Any) -> None:
        if isinstance(message, reading.Ask):
            answered: reading.Event
            try:
                reply = self.ask(message.log_replica, Requested("", message.request))
                answered = reading.Answered(message.log_replica, reply)
            except RemoteError as error:
                answered = reading.Missed(message.log_replica, str(error))
            self.wire.append(("back", writer, core, answered))
            return
        reply, request = None, message.requests[-1]
        for request in message.requests:
            try:
                reply = self.ask(message.log_replica, Requested(writer.pair.peer_id, request))
            except RemoteError:
                return
            if isinstance(request, log_pb2.AcceptRequest) and reply.accepted:
                self.note(message.log_replica, request)
        if self.crowded and self.rng.random() < 0.5:
            self.crowd(message.log_replica)  # right after its promise or vote
        if not isinstance(request, log_pb2.LearnRequest):
            answer = writing.Answered(message.log_replica, request, reply)
            self.wire.append(("back", writer, core, answer))

    def ask(self, name: str, event: Event) -> Any:
        effects = self.log_replicas[name].handle(event, self.now)
        self.log_replicas[name].check()
        for effect in effects:
            if isinstance(effect, Persist):
                self.disks[name][effect.network_id, effect.slot] = effect.data
            elif isinstance(effect, Forget):
                for record in [record for record in self.disks[name] if effect.covers(*record)]:
                    del self.disks[name][record]
        assert isinstance(effects[-1], Reply)
        return effects[-1].message

    def crowd(self, name: str) -> None:
        """Another network competes for a replica's space."""
        stranger = given.key(50)
        self.entries += 1
        manifest = given.manifest(anybody=True, log_replicas=[name], nonce=b"%d" % self.entries)
        ballot = log_pb2.Ballot(round=self.rng.randrange(1, 4), proposer=stranger.peer_id)
        request = log_pb2.PrepareRequest(
            network_id=given.network_of(manifest), slot=1, ballot=ballot, manifest=manifest
        )
        with contextlib.suppress(RemoteError):
            self.ask(name, Requested(stranger.peer_id, request))
        self.went += self.log_replicas[name].history(NETWORK) is None

    # --- the safety check ---

    def note(self, name: str, request: log_pb2.AcceptRequest) -> None:
        """Records an acceptance, whether or not its reply arrives."""
        entry = parse_entry(request.entry)
        self.by_digest[sha256(request.entry.payload)] = entry
        before = self.by_digest.get(entry.previous)
        log_replicas = list(before.log_replicas) if before is not None else NAMES[:3]
        voters = self.accepted.setdefault((*to_key(request.ballot), request.entry.payload), {})
        if name in log_replicas:
            voters[name] = None
        if len(voters) >= majority(log_replicas):
            self.observe(request.entry)

    def observe(self, signed: common_pb2.Signed) -> None:
        self.chosen.setdefault(given.slot_of(signed), {})[signed.payload] = None

    def is_torn(self) -> bool:
        return any(len(payloads) > 1 for payloads in self.chosen.values())


def run(seed: int, **mutant: Any) -> World:
    world = World(seed, **mutant)
    loss = world.rng.choice((0.02, 0.05, 0.15))
    for _ in range(600):
        world.step(loss)
        if world.is_torn():
            return world
    before = len(world.chosen)
    for _ in range(3000):  # once all replicas are up and the network heals, the log makes progress
        if len(world.chosen) >= before + 2 or world.is_torn():
            break
        world.step(loss=0.0)
    return world


# Enough seeds to catch the mutants below, and a few more.
SEEDS = [range(start, start + 15) for start in range(0, 60 if SCALE.as_written else 30, 15)]
CROWDED = [range(start, start + 10) for start in range(50 if SCALE.as_written else 80, 100, 10)]


@pytest.mark.parametrize("seeds", SEEDS, ids=str)
@pytest.mark.more
def test_each_slot_has_one_entry_under_any_reconfiguration(seeds: range) -> None:
    slots = short = 0
    for seed in seeds:
        world = run(seed)
        assert not world.is_torn(), f"seed {seed}"
        chain = [next(iter(world.chosen[slot])) for slot in sorted(world.chosen)]
        assert sorted(world.chosen) == list(range(1, len(chain) + 1)), f"seed {seed}"
        known = [log_replica.history(NETWORK) for log_replica in world.log_replicas.values()]
        known += [writer.history for writer in world.writers]
        for history in known:
            if history is not None:
                payloads = [entry.payload for entry in history.entries]
                first = history.next_slot - 1 - len(payloads)  # earlier slots were compacted
                assert payloads == chain[first : history.next_slot - 1], f"seed {seed}"
                short += first > 0
        slots += len(chain)
    assert slots > 5 * len(seeds)  # liveness: a stalled log would be trivially safe
    assert short > len(seeds)


@pytest.mark.parametrize("mutant", [Forgetful, NonPersistingReplica, NonReportingReplica])
def test_the_same_schedules_catch_a_mutant_replica(mutant: type[LogReplica]) -> None:
    assert any(run(seed, kind=mutant).is_torn() for seed in range(100))


def test_the_same_schedules_catch_a_proposer_that_skips_reconfiguration() -> None:
    assert any(run(seed, proposer=Successor).is_torn() for seed in range(100))


@pytest.fixture
def tight(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leaves space for only one log, and evicts unneeded ones immediately."""
    monkeypatch.setattr(replica_store, "LOGS_MAX", 1)
    monkeypatch.setattr(replica_store, "LOG_KEPT_S", 0.0)


@pytest.mark.usefixtures("tight")
@pytest.mark.parametrize("seeds", CROWDED, ids=str)
@pytest.mark.more
def test_each_slot_has_one_entry_under_eviction(seeds: range) -> None:
    slots = went = 0
    for seed in seeds:
        world = run(seed, crowded=True)
        assert not world.is_torn(), f"seed {seed}"
        slots += len(world.chosen)
        went += world.went
    assert slots > 3 * len(seeds)
    assert went > 3 * len(seeds)


@pytest.mark.usefixtures("tight")
@pytest.mark.more
def test_the_same_schedules_catch_eviction_without_tombstones() -> None:
    worlds = (
        run(seed, kind=WithoutTombstones, crowded=True) for seeds in CROWDED for seed in seeds
    )
    assert any(world.is_torn() for world in worlds)


@pytest.mark.usefixtures("tight")
@pytest.mark.parametrize("kind", [LogReplica, WithoutFloor])
@pytest.mark.more
def test_evicted_promises_protect_the_first_slot(kind: type[LogReplica]) -> None:
    """Only the start of a schedule can show this, so it takes many short ones."""

    def is_torn(seed: int) -> bool:
        world = World(seed, kind, crowded=True)
        for _ in range(50):
            world.step(loss=0.0)
        return world.is_torn()

    assert any(map(is_torn, range(200))) == (kind is WithoutFloor)
