"""Snapshots: the states of all VNodes after one step, stored by hosts, then committed.

A stored snapshot takes effect only once the log names it (architecture.md, D6). While the log is
slow or has no quorum, training continues, and the newest stored snapshot replaces any older one
that is waiting. Sans-I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from p2pnet.log.entries import HOLDERS_MAX
from p2pnet.orchestrator.controller_state import by_host
from p2pnet.orchestrator.training.step_ledger import Decide
from p2pnet.v1 import common_pb2, log_pb2

DIGEST_BYTES = 32
BLOB_COPIES = 2  # in addition to the host's own
SMALL_STATE_BYTES = 1 << 20  # a host whose states are at most this large makes twice as many copies

States = Mapping[str, common_pb2.BlobRef]


@dataclass(frozen=True, slots=True)
class StoredSnapshot:
    """A snapshot that is ready to be committed; `result` is its step's decision, if any."""

    term: int
    step: int
    states: States
    result: Decide | None
    feeder: str = ""  # the trainer that the commit names, if any
    contributions: Sequence[log_pb2.Credit] = ()  # to a round in a community
    untrained: Sequence[range] = ()  # see `Commit` in log.proto
    unverified: Sequence[str] = ()  # the authors of the round's updates that nobody has replayed


def copies_of(size_bytes: int) -> int:
    """How many other peers get copies of a host's states of this size."""
    return BLOB_COPIES if size_bytes > SMALL_STATE_BYTES else 2 * BLOB_COPIES


class StatesDiffer(Exception):
    """Two replicas of a VNode stored different states; `digests` has them by host."""

    def __init__(self, vnode: str, digests: Mapping[str, bytes]) -> None:
        super().__init__(f"replicas of {vnode} have different states")
        self.vnode, self.digests = vnode, digests


@dataclass(slots=True)
class _Storing:
    term: int
    step: int
    result: Decide | None
    requested: dict[str, dict[tuple[str, ...], None]]  # host -> the VNodes of each request
    waiting: dict[str, None]  # VNodes that are not stored yet
    witnesses: dict[str, str]  # VNode -> a second host, whose state must match
    states: dict[str, common_pb2.BlobRef] = field(default_factory=dict)
    stored_by: dict[str, str] = field(default_factory=dict)  # VNode -> the first host to store it
    feeder: str = ""


class Snapshots:
    """Tracks at most one snapshot being stored, and at most one waiting for the log."""

    def __init__(self) -> None:
        self.stored: StoredSnapshot | None = None
        self._storing: _Storing | None = None
        self._holders: tuple[str, ...] = ()

    @property
    def step(self) -> int | None:
        """The step of the snapshot that is being stored."""
        return None if self._storing is None else self._storing.step

    @property
    def busy(self) -> bool:
        """Whether a snapshot is being stored or is waiting for the log."""
        return self._storing is not None or self.stored is not None

    def begin(
        self,
        placement: Mapping[str, str],
        term: int,
        step: int,
        result: Decide | None,
        witnesses: Mapping[str, str] | None = None,
        feeder: str = "",
    ) -> dict[str, tuple[str, ...]]:
        """Starts a snapshot; returns the VNodes that each host must store.

        `witnesses` maps VNodes to the host of another replica, which must store the same state.
        """
        waiting = dict.fromkeys(placement)
        self._storing = _Storing(term, step, result, {}, waiting, {}, feeder=feeder)
        return self.ask_again(placement, witnesses)

    def ask_again(
        self, placement: Mapping[str, str], witnesses: Mapping[str, str] | None = None
    ) -> dict[str, tuple[str, ...]]:
        """Returns the VNodes that each host must still store, after a failover.

        Replies to earlier requests still count, but may be stuck on hosts that are gone.
        """
        snapshot = self._storing
        if snapshot is None:
            return {}
        snapshot.witnesses = {
            vnode: host
            for vnode, host in (witnesses or {}).items()
            if snapshot.stored_by.get(vnode) != host
        }
        wanted: dict[str, tuple[str, ...]] = {v: (placement[v],) for v in snapshot.waiting}
        for vnode, host in snapshot.witnesses.items():
            wanted[vnode] = (*wanted.get(vnode, ()), host)
        requests = by_host(wanted)
        for host, vnodes in requests.items():
            snapshot.requested.setdefault(host, {})[vnodes] = None
        return requests

    def host_stored(self, host: str, term: int, step: int, states: States) -> StoredSnapshot | None:
        """Records a host's stored states; returns the snapshot once it is complete.

        Raises:
            ValueError: the host reports other VNodes than requested, or invalid references.
            StatesDiffer: two replicas have stored different states.
        """
        snapshot = self._storing
        if snapshot is None or not self.is_for(term, step) or host not in snapshot.requested:
            return None
        if tuple(sorted(states)) not in snapshot.requested[host]:
            raise ValueError("it stored other VNodes than it was asked to")
        for ref in states.values():
            if len(ref.digest) != DIGEST_BYTES or len(ref.holders) > HOLDERS_MAX:
                raise ValueError("it sent an invalid reference to a state")
        for vnode, ref in states.items():
            first = snapshot.stored_by.setdefault(vnode, host)
            known = snapshot.states.setdefault(vnode, ref)
            if known.digest != ref.digest:
                raise StatesDiffer(vnode, {first: known.digest, host: ref.digest})
            snapshot.waiting.pop(vnode, None)
            if snapshot.witnesses.get(vnode) == host:
                del snapshot.witnesses[vnode]
        if snapshot.waiting or snapshot.witnesses:
            return None
        self._storing = None
        states = dict(sorted(snapshot.states.items()))
        self.stored = StoredSnapshot(term, step, states, snapshot.result, snapshot.feeder)
        return self.stored

    def is_for(self, term: int, step: int) -> bool:
        """Whether the snapshot being stored is for this term and step."""
        snapshot = self._storing
        return snapshot is not None and (snapshot.term, snapshot.step) == (term, step)

    def forget_storing(self) -> None:
        """Abandons the snapshot that is being stored."""
        self._storing = None

    def forget_stored(self) -> None:
        """Drops the waiting snapshot: it is in the log, or can no longer be committed."""
        self.stored = None

    def to_retain(
        self,
        before: States,
        after: States,
        kept: Sequence[log_pb2.Commit] = (),
        spare: Sequence[common_pb2.BlobRef] = (),
    ) -> tuple[tuple[str, ...], tuple[bytes, ...], tuple[bytes, ...]]:
        """Returns (peers to notify, digests to retain, the evictable ones among those).

        Holders from the previous call are notified too, since they may now drop everything.

        Args:
            before, after: the states of the last two commits.
            kept: earlier commits that must stay; see `History.kept`.
            spare: blobs that are retained only while there is space.
        """
        refs = [*before.values(), *after.values()]
        refs += [ref for commit in kept for ref in commit.states.values()]
        if self.stored is not None:  # about to be committed
            refs += self.stored.states.values()
        needed = {ref.digest for ref in refs}
        refs += spare
        holders = tuple(sorted({holder for ref in refs for holder in ref.holders}))
        told = tuple(sorted({*holders, *self._holders}))
        self._holders = holders
        digests = tuple(sorted({ref.digest for ref in refs}))
        return told, digests, tuple(digest for digest in digests if digest not in needed)
