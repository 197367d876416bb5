"""A log replica: the Paxos acceptor and learner for each slot. Sans-I/O.

Each slot is decided by single-decree Paxos (Lamport 2001, "Paxos made simple"). Its acceptors are
the replicas that the previous entry names (for the first slot, the manifest), as in CASPaxos
(Rystsov 2018). Only the next slot of a log is open; decided entries are stored and served to any
peer. Beyond Paxos, a replica refuses entries that break the log's rules, signs what it accepts, and
learns a decision only with a quorum's votes (`quorum`).

Ballot numbers cannot be exhausted: this replica's clock bounds the round (`ROUND_AHEAD`), so a
proposer that jumps to the limit can be outbid a millisecond later. Limiting how far one Prepare may
jump would not work: two replicas driven to different rounds would leave no round that both accept
and the third can reach.

A `Persist` or `Forget` precedes the `Reply` that depends on it, and must be on disk before the
reply is sent. A refused event raises a RemoteError and changes nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, islice
from typing import Self

from google.protobuf.message import DecodeError, Message

from p2pnet.base.core import Tick
from p2pnet.base.keys import KeyPair
from p2pnet.base.versioned_files import unusable
from p2pnet.errors import ForgedError, LocalError, MalformedError, RefusedError, RemoteError
from p2pnet.hops.refusals import NOT_GRANTED, NOT_HOSTED
from p2pnet.log.entries import first_claim, parse_entry
from p2pnet.log.history import (
    History,
    check_entry,
    log_replicas_of_next,
    manifest_grants,
    open_manifest_of,
)
from p2pnet.log.replication.quorum import BallotKey, vote
from p2pnet.log.replication.replica_store import (
    GONE_LOGS_MAX,
    LOGS_MAX,
    AcceptorLog,
    EvictionPolicy,
    Tombstone,
    decided_record,
    evicted_error,
    to_ballot,
    to_key,
    tombstone_of,
)
from p2pnet.log.restrictions import check_new_entry
from p2pnet.log.stored_networks import details_of
from p2pnet.records.manifest import check_network_id
from p2pnet.v1 import common_pb2, log_pb2

ROUND_AHEAD = 24 * 3600 * 1000  # ms: a round is at most the wall clock (ms since 1970) plus this
ROUND_STEP = 2**16  # regardless of the clock, a round may exceed the promised one by this
ROUND_MAX = 2**62
READ_BYTES_MAX = 2 << 20  # per reply to ReadLog, unless its first entry is larger
PAGE_BYTES = 256 << 10  # likewise, for the pages that it announces; see `pages`
BATCH_ENTRIES = 32  # per Learn or ReadLog: verifying each takes about 1 ms


@dataclass(frozen=True, slots=True)
class Requested:
    """A request from the authenticated `caller`; `wall_ms` is Unix time, or 0 if unknown.

    Prepare and Accept are the two phases of Paxos, and Learn brings decided entries with their
    proofs. These need the owner's grant, whereas any peer may read and list logs.
    """

    caller: str
    request: Message
    wall_ms: int = 0


@dataclass(frozen=True, slots=True)
class Persist:
    """Store `data` under (network_id, slot), replacing what was there, and sync it."""

    network_id: str
    slot: int
    data: bytes
    begins: bool = False  # it is a checkpoint, which replaces the earlier slots


@dataclass(frozen=True, slots=True)
class Forget:
    """Delete a network's stored slots from 1 on, highest first.

    Do this after syncing earlier `Persist`s. A crash in between leaves a shorter log. With
    `before`, delete only the compacted slots before that one, lowest first.
    """

    network_id: str
    before: int = 0

    def covers(self, network_id: str, slot: int) -> bool:
        """Whether that stored slot is to be deleted."""
        return network_id == self.network_id and 0 < slot < (self.before or slot + 1)


@dataclass(frozen=True, slots=True)
class Reply:
    """The reply to the event."""

    message: Message


Event = Requested | Tick
Effect = Persist | Forget | Reply

_FLOOR = ("floor", 0)  # the storage key of `LogReplica._floor`
_TOMBSTONE = 0  # the slot under which a network's `Tombstone` is stored


class LogReplica:
    """Replicates the logs of any number of networks, within limits. `key` signs its votes."""

    def __init__(self, key: KeyPair) -> None:
        self._key = key
        self._me = key.peer_id
        self._logs: dict[str, AcceptorLog] = {}
        self._gone: dict[str, Tombstone] = {}
        self._floor: BallotKey | None = None  # the highest ballot promised in deleted logs
        self._began: float | None = None
        self.leftovers: list[Forget] = []  # deletions that a crash interrupted

    # --- the core ---

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Handles one request.

        Raises:
            MalformedError, ForgedError: the request is invalid.
            RefusedError: the caller has no grant, this peer is not a replica, or it is full.
        """
        if self._began is None:
            self._began = now
        match event:
            case Requested(caller, log_pb2.PrepareRequest() as prepare, wall_ms):
                return self._prepare(caller, prepare, wall_ms, now)
            case Requested(caller, log_pb2.AcceptRequest() as accept, wall_ms):
                return self._accept(caller, accept, wall_ms, now)
            case Requested(caller, log_pb2.LearnRequest() as learn):
                return self._learn(caller, learn, now)
            case Requested(_, log_pb2.ReadLogRequest() as read):
                return [Reply(self._read(read))]
            case Requested(_, log_pb2.ListLogsRequest() as listing):
                return [Reply(self._list(listing))]
        return []

    def deadline(self) -> float | None:
        """None: a replica has no timers."""
        return None

    def check(self) -> None:
        for log in self._logs.values():
            assert (log.accepted is None) == (log.entry is None)
            if log.accepted is not None:
                assert log.promised is not None
                assert log.promised >= log.accepted
        assert len(self._logs) <= LOGS_MAX
        assert len(self._gone) <= GONE_LOGS_MAX

    def history(self, network_id: str) -> History | None:
        """The known decided entries of a log, or None; read-only."""
        log = self._logs.get(network_id)
        return None if log is None else log.history

    def histories(self) -> list[History]:
        """The known decided entries of every log, sorted by network id; read-only."""
        return [log.history for _, log in sorted(self._logs.items())]

    # --- durable state ---

    @classmethod
    def load(cls, key: KeyPair, records: Mapping[tuple[str, int], bytes]) -> Self:
        """Restores a replica from the output of `dump`, or from its persisted effects.

        Raises:
            LocalError: names the record that is damaged or missing.
        """
        replica = cls(key)
        orphans: dict[str, int] = {}  # first slot of each log whose start is still missing
        for network_id, slot in sorted(records):
            try:
                data = records[network_id, slot]
                if (network_id, slot) == _FLOOR:
                    replica._floor = to_key(log_pb2.PrepareReply.FromString(data).ballot)
                    continue
                if slot == _TOMBSTONE:
                    replica._gone[network_id] = Tombstone.FromString(data)
                    continue
                record = log_pb2.PrepareReply.FromString(data)
                log = replica._logs.get(network_id)
                if record.decided and parse_entry(record.entry).HasField("checkpoint"):
                    if orphans.pop(network_id, 0) or log is not None:
                        replica.leftovers.append(Forget(network_id, before=slot))
                elif log is None and slot > 1:
                    orphans.setdefault(network_id, slot)
                    continue
                elif log is not None and (slot != log.history.next_slot or log.promised):
                    raise MalformedError("the record before it is missing")
                log = log or replica._logs.setdefault(network_id, AcceptorLog(History(network_id)))
                if record.decided:
                    log.decide(record.entry, record.proof)
                else:
                    log.promised = to_key(record.ballot)
                    if record.HasField("accepted"):
                        log.accepted = to_key(record.accepted)
                        log.entry = record.entry
            except (DecodeError, RemoteError) as error:
                what = f"the stored slot {slot} of network {network_id}"
                raise unusable(what, error, f"{what} is damaged: {error}") from None
        for network_id, slot in orphans.items():
            raise LocalError(
                f"the stored slot {slot} of network {network_id} is damaged: "
                "the record before it is missing"
            )
        return replica

    # --- Paxos ---

    def _prepare(
        self, caller: str, request: log_pb2.PrepareRequest, wall_ms: int, now: float
    ) -> list[Effect]:
        log = self._find(caller, request.network_id)
        for decided, proof in log.since(request.slot):  # the first entry suffices
            return [Reply(log_pb2.PrepareReply(decided=True, entry=decided, proof=proof))]
        if request.slot != log.history.next_slot:
            behind = log_pb2.PrepareReply(next_slot=log.history.next_slot)
            return [Reply(behind)]  # a reply without a ballot requests the earlier entries
        if not log.history.entries:
            # Otherwise any peer could create logs here for networks that do not exist.
            self._check_granted(request.network_id, request.manifest, caller)
            self._check_named(open_manifest_of(request.network_id, request.manifest).log_replicas)
        ballot = self._ballot(caller, request.ballot, log, wall_ms)
        # Never promise the same ballot twice: a restarted proposer may reuse it for another
        # entry.
        promised = log.promised is None or ballot > log.promised
        effects: list[Effect] = []
        if promised:
            effects += self._admit(log, self._to_evict(log, caller, now), now)
            log.promised = ballot
            effects.append(_persist(log))
        reply = log.promise()
        reply.promised = promised
        return [*effects, Reply(reply)]

    def _accept(
        self, caller: str, request: log_pb2.AcceptRequest, wall_ms: int, now: float
    ) -> list[Effect]:
        log = self._find(caller, request.network_id)
        if request.slot != log.history.next_slot:
            return [Reply(log_pb2.AcceptReply())]  # decided already, or still unknown here
        ballot = self._ballot(caller, request.ballot, log, wall_ms)
        if log.promised is not None and ballot < log.promised:
            return [Reply(log_pb2.AcceptReply(ballot=to_ballot(log.promised)))]
        # A stored entry that breaks a later restriction may already be decided.
        check = check_entry if request.entry == log.entry else check_new_entry
        entry = check(request.entry, log.history)
        if not log.history.entries:
            self._check_granted(request.network_id, entry.claim.manifest, caller)
        self._check_named(log_replicas_of_next(log.history, request.entry))
        signature = vote(self._key, request.ballot, request.entry)
        reply = Reply(log_pb2.AcceptReply(accepted=True, ballot=to_ballot(ballot), vote=signature))
        if log.accepted == ballot and log.entry is not None:
            # A correct proposer proposes only one entry per ballot.
            if log.entry.payload != request.entry.payload:
                raise ForgedError("two entries were proposed under one ballot")
            return [reply]
        effects = self._admit(log, self._to_evict(log, caller, now, request.entry), now)
        log.promised = log.accepted = ballot
        log.entry = request.entry
        return [*effects, _persist(log), reply]

    def _learn(self, caller: str, request: log_pb2.LearnRequest, now: float) -> list[Effect]:
        log = self._find(caller, request.network_id)
        if log.history.manifest is None and request.entries:
            manifest = first_claim(parse_entry(request.entries[0])).manifest
            self._check_granted(request.network_id, manifest, caller)
        effects: list[Effect] = []
        if len(request.proofs) != len(request.entries):
            raise MalformedError("decided entries must have one proof each")
        if len(request.entries) > BATCH_ENTRIES:
            raise MalformedError(f"a Learn request has at most {BATCH_ENTRIES} entries")
        for signed, proof in zip(request.entries, request.proofs, strict=True):
            try:
                entry = parse_entry(signed)
                slot, known = entry.slot, log.history.entry(entry.slot)
                if known is not None and known.payload != signed.payload:
                    raise ForgedError(f"two different entries were decided for slot {slot}")
                if slot < log.history.next_slot:
                    continue
                if slot > log.history.next_slot and not entry.HasField("checkpoint"):
                    break  # a gap: a proposer sends the missing entries on request
                to_evict = self._to_evict(log, caller, now, signed)
                log.decide(signed, proof)
            except RemoteError:
                if effects:
                    break  # earlier entries are learned and must be stored
                raise
            effects += self._admit(log, to_evict, now)
            begins = entry.HasField("checkpoint")
            record = decided_record(signed, proof)
            effects.append(Persist(request.network_id, slot, record, begins))
            if begins:
                effects.append(Forget(request.network_id, before=slot))
        return [*effects, Reply(log_pb2.LearnReply())]

    def _read(self, request: log_pb2.ReadLogRequest) -> log_pb2.ReadLogReply:
        check_network_id(request.network_id)
        reply = log_pb2.ReadLogReply()
        log = self._logs.get(request.network_id)
        next_slot = 1 if log is None else log.history.next_slot
        decided = (
            [] if log is None else list(islice(log.since(request.from_slot), 2 * BATCH_ENTRIES))
        )
        sizes = [len(signed.payload) for signed, _ in decided]
        count = _fitting(sizes, READ_BYTES_MAX) or 1
        if request.HasField("bytes_max"):
            count = min(count, _fitting(sizes, request.bytes_max))
            following = sizes[count:]
            reply.next_page_bytes = sum(following[: _fitting(following, PAGE_BYTES) or 1])
        for signed, proof in decided[:count]:
            reply.entries.append(signed)
            reply.proofs.append(proof)
        gone = self._gone.get(request.network_id)
        if gone is not None and next_slot < gone.next_slot and not decided:
            # An empty reply means "no more entries"; from a quorum it would mean an empty log.
            if not gone.log_replicas or gone.closed:
                raise evicted_error(gone)
            reply.log_replicas.extend(gone.log_replicas)
        return reply

    def _list(self, request: log_pb2.ListLogsRequest) -> log_pb2.ListLogsReply:
        reply, name = log_pb2.ListLogsReply(), request.name
        for history in self.histories():
            manifest = history.parsed_manifest
            if manifest is not None and name in ("", manifest.name, history.network_id):
                reply.logs.add(
                    network_id=history.network_id,
                    name=manifest.name,
                    log_replicas=history.log_replicas or manifest.log_replicas,
                    next_slot=history.next_slot,
                    closed=history.closing is not None,
                    community=manifest.community,
                    details=details_of(history) if request.wants_details else None,
                )
        return reply

    # --- checks ---

    def _find(self, caller: str, network_id: str) -> AcceptorLog:
        """Finds the log or creates an unstored one; refuses callers without the owner's grant."""
        check_network_id(network_id)
        log = self._logs.get(network_id)
        if log is None:
            gone = self._gone.get(network_id)
            if gone is not None and gone.closed:
                raise evicted_error(gone)
            log = AcceptorLog(History(network_id), promised=self._floor)
        if log.history.manifest is not None:
            self._check_granted(network_id, log.history.manifest, caller)
        return log

    def _check_granted(self, network_id: str, manifest: common_pb2.Signed, caller: str) -> None:
        if not manifest_grants(network_id, manifest, caller):
            raise RefusedError(f"the owner does not let {caller} write this log", code=NOT_GRANTED)

    def _check_named(self, replicas: Sequence[str]) -> None:
        if self._me not in replicas:
            raise RefusedError("the network's manifest names other replicas", code=NOT_HOSTED)

    def _ballot(
        self, caller: str, ballot: log_pb2.Ballot, log: AcceptorLog, wall_ms: int
    ) -> BallotKey:
        if ballot.proposer != caller or not 1 <= ballot.round <= ROUND_MAX:
            raise MalformedError("a ballot is not its sender's own, or has an invalid round")
        step_max = (log.promised[0] if log.promised else 0) + ROUND_STEP
        if ballot.round > max(wall_ms + ROUND_AHEAD, step_max):
            raise MalformedError("a ballot's round is too far in the future")
        if log.history.log_replicas and self._me not in log.history.log_replicas:
            raise RefusedError("this peer is not a replica for that slot", code=NOT_HOSTED)
        gone = self._gone.get(log.history.network_id)
        if gone is not None and log.history.next_slot < gone.next_slot:
            raise evicted_error(gone)  # this replica may have voted in that slot
        return to_key(ballot)

    # --- eviction ---

    def _to_evict(
        self, log: AcceptorLog, caller: str, now: float, entry: common_pb2.Signed | None = None
    ) -> list[str]:
        assert self._began is not None
        policy = EvictionPolicy(self._me, self._logs, self._gone, self._began)
        return policy.to_evict(log, caller, now, entry)

    def _admit(self, wanted: AcceptorLog, to_evict: Sequence[str], now: float) -> list[Effect]:
        """Evicts other logs, and stores `wanted` as the most recently used one."""
        effects: list[Effect] = []
        for network_id in to_evict:
            log = self._logs.pop(network_id)
            if log.use(self._me) == 0:
                assert log.promised is not None
                self._floor = max(self._floor or log.promised, log.promised)
                effects.append(Persist(*_FLOOR, _floor_record(self._floor)))
            else:
                gone = self._gone[network_id] = tombstone_of(log, self._gone.get(network_id))
                effects.append(Persist(network_id, _TOMBSTONE, gone.SerializeToString()))
            effects.append(Forget(network_id))
        self._logs[wanted.history.network_id], wanted.used_at = wanted, now
        return effects


def _fitting(sizes: Sequence[int], bytes_max: int) -> int:
    """How many of the first entries, which have these sizes, fit into one reply."""
    return sum(total <= bytes_max for total in accumulate(sizes[:BATCH_ENTRIES]))


def _persist(log: AcceptorLog) -> Persist:
    return Persist(log.history.network_id, log.history.next_slot, log.open_record())


def _floor_record(floor: BallotKey) -> bytes:
    record = log_pb2.PrepareReply(promised=True, ballot=to_ballot(floor))
    return record.SerializeToString(deterministic=True)
