"""How a replica stores logs, and which ones it evicts when space runs out."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from p2pnet.errors import RefusedError
from p2pnet.hops.refusals import BUSY, CLOSED, NO_MEMORY, NOT_HOSTED
from p2pnet.log.history import History
from p2pnet.log.replication.quorum import BallotKey, add_decided, add_proof
from p2pnet.v1 import common_pb2, log_pb2, stored_pb2

NEEDED = 4


@dataclass(slots=True)
class AcceptorLog:
    """A log, and the acceptor state of its next slot."""

    history: History
    proofs: dict[int, log_pb2.Proof] = field(default_factory=dict)  # of its entries, by slot
    promised: BallotKey | None = None
    accepted: BallotKey | None = None
    entry: common_pb2.Signed | None = None  # the accepted entry
    used_at: float | None = None  # when it last changed; None: before this process started

    @property
    def size_bytes(self) -> int:
        """The size of all entries, decided or not."""
        return self.history.size_bytes + (len(self.entry.payload) if self.entry else 0)

    def decide(self, signed: common_pb2.Signed, proof: log_pb2.Proof) -> None:
        """Adds the next decided entry; raises as `add_decided`, and then changes nothing."""
        add_decided(signed, proof, self.history)
        add_proof(self.proofs, signed, proof)
        self.promised = self.accepted = self.entry = None

    def since(self, slot: int) -> Iterator[tuple[common_pb2.Signed, log_pb2.Proof]]:
        """The decided entries from a slot on, as `History.since`, with their proofs."""
        entries = self.history.since(slot)
        first = self.history.next_slot - len(entries)
        return ((signed, self.proofs[at]) for at, signed in enumerate(entries, start=first))

    def promise(self) -> log_pb2.PrepareReply:
        """The state of the undecided slot, as a reply to Prepare."""
        promised = self.promised and to_ballot(self.promised)
        accepted = self.accepted and to_ballot(self.accepted)
        return log_pb2.PrepareReply(
            promised=promised is not None, ballot=promised, accepted=accepted, entry=self.entry
        )

    def open_record(self) -> bytes:
        """The durable state of the undecided slot."""
        return self.promise().SerializeToString(deterministic=True)

    def use(self, me: str) -> int:
        """This copy's eviction priority; logs below `NEEDED` may be evicted.

        0: only promises. 1: closed. 2: moved to other replicas, a majority of which has decided a
        slot and so has all earlier ones. 3: has an accepted but undecided entry.
        """
        history = self.history
        if not history.entries:
            return 0 if self.entry is None else 3
        if history.closing is not None:
            return 1
        if me in history.log_replicas or me in history.deciders:
            return NEEDED
        return 2


Tombstone = stored_pb2.EvictedLog  # what a replica remembers of an evicted log


def tombstone_of(log: AcceptorLog, before: Tombstone | None) -> Tombstone:
    """The tombstone for `log`; `before` is the one from an earlier eviction, if any."""
    history = log.history
    # For a log without entries this includes the open slot, which may have been decided with this
    # replica's vote.
    next_slot, is_closed = max(2, history.next_slot), history.closing is not None
    if before is not None and before.next_slot > next_slot:
        return before
    return Tombstone(next_slot=next_slot, log_replicas=history.log_replicas, closed=is_closed)


def decided_record(signed: common_pb2.Signed, proof: log_pb2.Proof) -> bytes:
    """The durable state of a decided slot."""
    record = log_pb2.PrepareReply(decided=True, entry=signed, proof=proof)
    return record.SerializeToString(deterministic=True)


def to_ballot(key: BallotKey) -> log_pb2.Ballot:
    return log_pb2.Ballot(round=key[0], proposer=key[1])


def to_key(ballot: log_pb2.Ballot) -> BallotKey:
    """A ballot as a tuple, for comparisons."""
    return ballot.round, ballot.proposer


def evicted_error(gone: Tombstone) -> RefusedError:
    """The refusal for an evicted log."""
    if gone.closed:
        return RefusedError(
            "the network's owner has closed it, and its log was evicted", code=CLOSED
        )
    return RefusedError("this peer does not keep that slot any more", code=NOT_HOSTED)


# Eviction: how many logs are stored, and which make room for another
#
# An acceptor that forgets its promises would break Paxos, so eviction preserves them:
# - For logs with only promises, one highest ballot is stored for all of them (`LogReplica._floor`):
#   promising more than was asked is always safe.
# - For other logs, this replica never votes again in any slot in which it may have voted
#   (`Tombstone`); Paxos tolerates dead acceptors. Like any peer, it may learn those slots again
#   from proofs, and be named as a replica of later slots.
# - A log that has moved is evicted only after its new replicas have decided a slot: a majority of
#   them then has all earlier slots, so these have as many copies as any entry.
#
# The least needed logs go first (`AcceptorLog.use`). A log that may still have readers is evicted
# only after an hour without changes. Later readers are told that the network is closed, or which
# replicas have its log now, but never that there is no log.

LOGS_MAX = 1_024
UNCLAIMED_MAX = 16  # logs without an entry, per caller
LOGS_BYTES_MAX = 256 << 20  # of all logs; a single one may use half
GONE_LOGS_MAX = 16_384  # tombstones
LOG_KEPT_S = 3600.0  # how long an unneeded log stays readable


@dataclass(frozen=True, slots=True)
class EvictionPolicy:
    """Chooses among the logs of replica `me`, whose process started at time `began`."""

    me: str
    logs: Mapping[str, AcceptorLog]
    gone: Mapping[str, Tombstone]
    began: float

    def to_evict(
        self, wanted: AcceptorLog, caller: str, now: float, entry: common_pb2.Signed | None = None
    ) -> list[str]:
        """The logs to evict to make room for `wanted`, or for an entry in it.

        Raises:
            RefusedError: evicting every eligible log would not free enough.
        """
        going: list[str] = []
        if wanted.history.network_id not in self.logs:
            if self._unclaimed(caller) >= UNCLAIMED_MAX:
                raise RefusedError("this peer keeps no more unclaimed logs for you", code=BUSY)
            if len(self.logs) >= LOGS_MAX:
                going = self._spare(wanted, now)[:1]
                if not going:
                    raise RefusedError("this peer keeps the maximum number of logs", code=BUSY)
        if entry is None:
            return going
        held = sum(log.size_bytes for key, log in self.logs.items() if key not in going)
        # A log may grow until it uses as much as is free (Choudhury and Hahne 1998, "Dynamic queue
        # length thresholds"): a single one gets half, and others always have space.
        room = LOGS_BYTES_MAX - max(len(entry.payload), wanted.size_bytes)
        for network_id in self._spare(wanted, now) if held > room else ():
            size_bytes = self.logs[network_id].size_bytes
            if held > room and size_bytes and network_id not in going:
                going.append(network_id)
                held -= size_bytes
        if held > room:
            raise RefusedError("this peer has no space left for logs", code=NO_MEMORY)
        return going

    def _unclaimed(self, caller: str) -> int:
        """The number of logs that exist only because `caller` requested a promise."""
        ballots = (log.promised for log in self.logs.values() if not log.history.entries)
        return sum(ballot is not None and ballot[1] == caller for ballot in ballots)

    def _spare(self, wanted: AcceptorLog, now: float) -> list[str]:
        """The logs eligible for eviction: least needed first, then least recently used."""
        found: list[tuple[int, float, str]] = []
        for network_id, log in self.logs.items():
            used_at = self.began if log.used_at is None else log.used_at
            use = log.use(self.me)
            idle = use == 0 or (use < NEEDED and now - used_at >= LOG_KEPT_S)
            if idle and log is not wanted:
                found.append((use, used_at, network_id))
        places = GONE_LOGS_MAX - len(self.gone)
        spare: list[str] = []
        for use, _, network_id in sorted(found):
            if use and network_id not in self.gone:
                if not places:
                    continue
                places -= 1
            spare.append(network_id)
        return spare
