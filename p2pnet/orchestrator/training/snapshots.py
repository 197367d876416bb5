"""Cuts: the states of all VNodes after one step, first stored by hosts, then committed. Pure.

States stored on hosts are candidates; they count once the log names them (DESIGN D6). While the log
is slow or has no majority, the newest stored cut waits for it, replacing any older one, and
training continues.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from p2pnet.log.entries import HOLDERS_MAX
from p2pnet.orchestrator.controller_state import by_host
from p2pnet.orchestrator.training.step_ledger import Decide
from p2pnet.v1 import common_pb2, log_pb2

DIGEST_BYTES = 32
BLOB_COPIES = 2  # beside the host's own
SMALL_BYTES = 1 << 20  # a host that stores less than this in a cut makes twice as many copies

States = Mapping[str, common_pb2.BlobRef]


@dataclass(frozen=True, slots=True)
class StoredSnapshot:
    """A cut that is ready to be committed. `result`: the step's decision, None if it has none."""

    term: int
    step: int
    states: States
    result: Decide | None
    feeder: str = ""  # who has trained up to there, if the log is to say so


def copies_of(size_bytes: int) -> int:
    """How many other peers get copies of what a host stores in a cut."""
    return BLOB_COPIES if size_bytes > SMALL_BYTES else 2 * BLOB_COPIES


class StatesDiffer(Exception):
    """Copies of a VNode are not in the same state; `digests` has theirs by host."""

    def __init__(self, vnode: str, digests: Mapping[str, bytes]) -> None:
        super().__init__(f"copies of {vnode} have different states")
        self.vnode, self.digests = vnode, digests


@dataclass(slots=True)
class _Storing:
    term: int
    step: int
    result: Decide | None
    asked: dict[str, dict[tuple[str, ...], None]]  # host -> VNodes, by request
    waiting: dict[str, None]  # VNodes that are not stored yet
    witnesses: dict[str, str]  # VNode -> another copy's host, which must store the same
    states: dict[str, common_pb2.BlobRef] = field(default_factory=dict)
    stored_by: dict[str, str] = field(default_factory=dict)  # VNode -> the first that has done so
    feeder: str = ""


class Snapshots:
    """At most one cut being stored, and at most one waiting for the log."""

    def __init__(self) -> None:
        self.stored: StoredSnapshot | None = None
        self._storing: _Storing | None = None
        self._holders: tuple[str, ...] = ()

    @property
    def step(self) -> int | None:
        """The step of the cut that is being stored."""
        return None if self._storing is None else self._storing.step

    @property
    def busy(self) -> bool:
        """Whether a cut is on its way into the log."""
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
        """Starts a cut; returns the VNodes that each host must store.

        `witnesses`: VNode -> the host of another copy, which must have the same state.
        """
        waiting = dict.fromkeys(placement)
        self._storing = _Storing(term, step, result, {}, waiting, {}, feeder=feeder)
        return self.ask_again(placement, witnesses)

    def ask_again(
        self, placement: Mapping[str, str], witnesses: Mapping[str, str] | None = None
    ) -> dict[str, tuple[str, ...]]:
        """Returns what each host must store of the present cut, after a change of placement.

        Earlier requests still count, but may wait for hosts that are gone.
        """
        snapshot = self._storing
        if snapshot is None:
            return {}
        snapshot.witnesses = {
            vnode: host
            for vnode, host in (witnesses or {}).items()
            if snapshot.stored_by.get(vnode) != host
        }
        wanted: dict[str, tuple[str, ...]] = {
            vnode: (placement[vnode],) for vnode in snapshot.waiting
        }
        for vnode, host in snapshot.witnesses.items():
            wanted[vnode] = (*wanted.get(vnode, ()), host)
        requests = by_host(wanted)
        for host, vnodes in requests.items():
            snapshot.asked.setdefault(host, {})[vnodes] = None
        return requests

    def host_stored(self, host: str, term: int, step: int, states: States) -> StoredSnapshot | None:
        """A host has stored its part; returns the cut if that was the last.

        Raises ValueError: the host reports other VNodes than requested, or references that
        no commit can contain.
        Raises StatesDiffer: two copies have stored different states.
        """
        snapshot = self._storing
        if snapshot is None or not self.is_for(term, step) or host not in snapshot.asked:
            return None
        if tuple(sorted(states)) not in snapshot.asked[host]:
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
        """Whether this is the cut that is being stored."""
        snapshot = self._storing
        return snapshot is not None and (snapshot.term, snapshot.step) == (term, step)

    def forget_storing(self) -> None:
        """Gives up the cut that is being stored."""
        self._storing = None

    def forget_stored(self) -> None:
        """Drops the waiting cut: it is in the log, or can no longer be committed."""
        self.stored = None

    def to_retain(
        self,
        before: States,
        after: States,
        kept: Sequence[log_pb2.Commit] = (),
        spare: Sequence[common_pb2.BlobRef] = (),
    ) -> tuple[tuple[str, ...], tuple[bytes, ...], tuple[bytes, ...]]:
        """(peers to tell, digests still in use, of these the spare ones) after a commit.

        Args:
            before: the states of the commit before it.
            kept: earlier commits that a job keeps.
            spare: what else is kept as long as there is space.

        Holders of the cut before these are told, too: they may drop all its states.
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
