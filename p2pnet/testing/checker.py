"""Checks that all observations of a network are consistent with one valid history. Sans-I/O.

As in Jepsen (Kingsbury, github.com/jepsen-io), participants record what they observe during a run.
This module then checks the recording, using none of the code under test except message parsing. It
serves both the simulator and runs of real processes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from google.protobuf.message import DecodeError

from p2pnet.base import keys
from p2pnet.base.keys import short
from p2pnet.errors import RemoteError
from p2pnet.v1 import common_pb2, log_pb2

T = TypeVar("T")
# Maps a step to the SHA-256 of each VNode's state in a fault-free run, or to None if unknown.
Golden = Callable[[int], Mapping[str, bytes] | None]
# Maps a step to its loss in a fault-free run, or to None if unknown.
GoldenLoss = Callable[[int], float | None]


@dataclass(frozen=True, slots=True)
class Decided:
    """The peer `by` learned that a log entry is decided."""

    by: str
    entry: common_pb2.Signed


@dataclass(frozen=True, slots=True)
class Acknowledged:
    """The peer `by` learned that its own entry is decided, and acted on it."""

    by: str
    entry: common_pb2.Signed


@dataclass(frozen=True, slots=True)
class Accepted:
    """`host` signed an acceptance to host a VNode."""

    vnode: str
    term: int
    claimant: str
    host: str


@dataclass(frozen=True, slots=True)
class Saved:
    """`host` has stored a VNode's state after a step."""

    host: str
    vnode: str
    step: int
    digest: bytes


@dataclass(frozen=True, slots=True)
class StepReported:
    """A feeder received the result of a step. The loss is NaN if it was lost with its host."""

    feeder: str
    step: int
    loss: float


@dataclass(frozen=True, slots=True)
class CommitReported:
    """A feeder was notified that all steps up to this one are committed."""

    feeder: str
    step: int


Observation = Decided | Acknowledged | Accepted | Saved | StepReported | CommitReported


class Violation:
    """A violated safety property. `rule` is a stable identifier; the rest is for people."""

    def __init__(self, rule: str, sentence: str, *evidence: object) -> None:
        self.rule = rule
        self._text = "; ".join((sentence, *map(str, evidence)))

    def __repr__(self) -> str:
        return self._text


@dataclass(slots=True)
class Recording:
    """All observations of one network, in order."""

    network_id: str
    seen: list[Observation] = field(default_factory=list)

    def note(self, observation: Observation) -> None:
        self.seen.append(observation)

    def of(self, kind: type[T]) -> list[T]:
        """The observations of one kind."""
        return [observation for observation in self.seen if isinstance(observation, kind)]


@dataclass(frozen=True, slots=True)
class _Slot:
    """A decided entry. `why` is the reason that it is void, or "" if it is valid."""

    signed: common_pb2.Signed
    entry: log_pb2.LogEntry
    signer: str
    why: str

    def __str__(self) -> str:
        what = self.entry.WhichOneof("what") or "nothing"
        number = {
            "claim": f" of term {self.entry.claim.term}",
            "commit": f" of step {self.entry.commit.step} in term {self.entry.commit.term}",
        }.get(what, "")
        return f"slot {self.entry.slot}: a {what}{number} by {short(self.signer)}"


def check(
    recording: Recording,
    *,
    golden: Golden = lambda step: None,
    loss: GoldenLoss = lambda step: None,
) -> list[Violation]:
    slots, found = _log_of(recording)
    return [
        *found,
        *_check_claims(slots),
        *_check_commits(slots, recording.of(Saved), golden),
        *_check_acknowledged(slots, recording.of(Acknowledged)),
        *_check_accepted(slots, recording.of(Accepted)),
        *_check_reports(slots, recording.of(StepReported), recording.of(CommitReported), loss),
    ]


def _log_of(recording: Recording) -> tuple[list[_Slot], list[Violation]]:
    """Returns the log that the observers agree on, and a violation for each disagreement."""
    found: list[Violation] = []
    first: dict[int, Decided | Acknowledged] = {}
    for observation in recording.seen:
        if not isinstance(observation, Decided | Acknowledged):
            continue
        slot = _parse(observation.entry).slot
        known = first.setdefault(slot, observation)
        if known.entry.payload != observation.entry.payload:
            evidence = (
                f"{short(seen.by)} learned {keys.sha256(seen.entry.payload)[:4].hex()}"
                for seen in (known, observation)
            )
            sentence = f"two entries were decided for slot {slot}"
            found.append(Violation("one entry a slot", sentence, *evidence))
    slots: list[_Slot] = []
    term, claimant, previous, closed = 0, "", b"", False
    for number in range(1, len(first) + 1):
        if number not in first:
            found.append(Violation("no gaps", f"slot {number} is undecided, but a later one was"))
            break
        signed = first[number].entry
        entry = _parse(signed)
        try:
            signer = keys.verify(keys.LOG_ENTRY, signed)
        except RemoteError as error:
            signer = ""
            found.append(Violation("signed", f"slot {number} is not signed: {error}"))
        if entry.previous != previous or entry.network_id != recording.network_id:
            found.append(Violation("a chain", f"slot {number} does not follow the entry before it"))
        previous = keys.sha256(signed.payload)
        why = _why_void(entry, signer, term, claimant, closed=closed)
        if not why and entry.WhichOneof("what") == "claim":
            term, claimant = entry.claim.term, signer
        closed = closed or (not why and entry.WhichOneof("what") == "closing")
        slots.append(_Slot(signed, entry, signer, why))
    return slots, found


def _why_void(
    entry: log_pb2.LogEntry, signer: str, term: int, claimant: str, *, closed: bool
) -> str:
    what = entry.WhichOneof("what")
    if closed:
        return "its owner had closed the network"
    if what == "claim" and entry.claim.term != term + 1:
        return f"the previous term is {term}"
    if what == "claim" and entry.claim.orchestrator != signer:
        return "another peer signed it"
    if what == "commit" and (entry.commit.term, signer) != (term, claimant):
        return f"the last claim has term {term} and is by {short(claimant)}"
    return ""


def _check_claims(slots: Sequence[_Slot]) -> list[Violation]:
    """Log replicas must not accept stale or void entries."""
    return [
        Violation(
            "nothing stale is kept" if slot.entry.HasField("commit") else "epochs grow by one",
            f"the log has a void entry: {slot.why}",
            slot,
        )
        for slot in slots
        if slot.why
    ]


def _check_commits(
    slots: Sequence[_Slot], saved: Sequence[Saved], golden: Golden
) -> Iterator[Violation]:
    named: dict[int, _Slot] = {}
    last: _Slot | None = None
    stored = {(o.vnode, o.step, o.digest): o for o in saved}
    for slot in slots:
        if not slot.why and slot.entry.claim.from_step:
            # Later commits are reverted, and their steps are trained again.
            back_to = int(slot.entry.claim.from_step)
            if sorted(named)[-2:-1] != [back_to]:
                yield Violation(
                    "back by one commit",
                    f"a claim goes back to step {back_to}, not to the last commit but one",
                    slot,
                )
            named = {step: at for step, at in named.items() if step <= back_to}
            last = named.get(back_to)
        if slot.why or not slot.entry.HasField("commit"):
            continue
        commit = slot.entry.commit
        step = int(commit.step)
        if step in named:
            yield Violation(
                "one commit a step", f"step {step} has two valid commits", named[step], slot
            )
        elif last is not None and step < last.entry.commit.step:
            yield Violation(
                "commits go on", f"step {step} was committed after a later one", last, slot
            )
        named[step] = last = slot
        wanted = golden(step)
        for vnode in sorted(commit.states):
            digest = commit.states[vnode].digest
            if wanted is not None and wanted.get(vnode, digest) != digest:
                yield Violation(
                    "one run of steps",
                    f"the state of {vnode} after step {step} is not the result of applying "
                    "each step once and in order",
                    slot,
                    f"digest {digest[:4].hex()}",
                )
            if saved and (vnode, step, digest) not in stored:
                yield Violation(
                    "stored before committed",
                    f"a commit names a state of {vnode} that nobody has stored",
                    slot,
                )
        if wanted is not None and sorted(wanted) != sorted(commit.states):
            yield Violation("whole cuts", f"the commit of step {step} lacks VNodes", slot)


def _check_acknowledged(
    slots: Sequence[_Slot], acknowledged: Sequence[Acknowledged]
) -> Iterator[Violation]:
    for ack in acknowledged:
        number = int(_parse(ack.entry).slot)
        slot = slots[number - 1] if number <= len(slots) else None
        if slot is None or slot.signed.payload != ack.entry.payload:
            yield Violation(
                "nothing acknowledged is lost",
                f"{short(ack.by)} was told that its entry is in slot {number}, and it is not",
            )
        elif slot.why and slot.entry.HasField("commit"):
            yield Violation(
                "no stale commit", f"{short(ack.by)} relied on a void commit: {slot.why}", slot
            )


def _check_accepted(slots: Sequence[_Slot], accepted: Sequence[Accepted]) -> Iterator[Violation]:
    claims = {
        (int(slot.entry.claim.term), slot.signer): slot.entry.claim
        for slot in slots
        if not slot.why and slot.entry.HasField("claim")
    }
    hosts: dict[tuple[str, int, str], Accepted] = {}
    for item in accepted:
        other = hosts.setdefault((item.vnode, item.term, item.claimant), item)
        if other.host != item.host:
            yield Violation(
                "one host a claim",
                f"two hosts accepted {item.vnode} under term {item.term} of {short(item.claimant)}",
                short(other.host),
                short(item.host),
            )
        claim = claims.get((item.term, item.claimant))
        if claim is None:
            yield Violation(
                "no host without a claim",
                f"{short(item.host)} accepted {item.vnode} under term {item.term} of "
                f"{short(item.claimant)}, which the log does not have",
            )
        elif claim.placement and (
            item.vnode not in claim.placement
            or claim.hosts[claim.placement[item.vnode]] != item.host
        ):
            yield Violation(
                "the host that the claim names",
                f"{short(item.host)} accepted {item.vnode}, which the claim of term "
                f"{item.term} assigns to another host",
            )


def _check_reports(
    slots: Sequence[_Slot],
    heard: Sequence[StepReported],
    told: Sequence[CommitReported],
    loss: GoldenLoss,
) -> Iterator[Violation]:
    last: dict[str, int] = {}
    for item in heard:
        before = last.get(item.feeder)
        if before is not None and item.step != before + 1:
            yield Violation(
                "every step once, in order",
                f"the result of step {item.step} came after that of step {before}",
                item.feeder,
            )
        last[item.feeder] = item.step
        wanted = loss(item.step)
        if wanted is not None and not math.isnan(item.loss) and wanted != item.loss:
            yield Violation(
                "the result of that step",
                f"step {item.step} has the loss {wanted!r}, but {item.loss!r} was reported",
                item.feeder,
            )
    committed = max(
        (int(s.entry.commit.step) for s in slots if not s.why and s.entry.HasField("commit")),
        default=0,
    )
    yield from (
        Violation(
            "nothing acknowledged is lost",
            f"{item.feeder} was told that step {item.step} is committed, but the last commit is "
            f"of step {committed}",
        )
        for item in told
        if item.step > committed
    )


def _parse(signed: common_pb2.Signed) -> log_pb2.LogEntry:
    try:
        return log_pb2.LogEntry.FromString(signed.payload)
    except DecodeError:
        return log_pb2.LogEntry()
