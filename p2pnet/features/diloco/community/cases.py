"""Verifies volunteers' updates by having others replay their inner loops. Sans-I/O.

A verifier is told what to train, but not the author's result, so it cannot agree without computing.
An update counts if all its verifiers reproduce it. In every other event (a different result, a
refusal, a delay) a trusted node replays it as the *judge*, and all results are compared with the
judge's. So an author that is caught cannot escape, and nobody can cause a second draw.

There is one exception, since trusted nodes could not keep up with a large community's churn. If a
verifier goes offline during its replay while all of them are busy, two are drawn in its place.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import islice

from p2pnet.graph.attestations import may_compare
from p2pnet.v1 import common_pb2

LOSS_APART_MAX, LOSS_NOISE = 0.05, 1e-3  # relative, and absolute
SUBSTITUTES = 2  # for a verifier that has gone offline
CORRECT_NOISE = 2  # predictions that rounding may flip in any case

FALSE = "a trusted node got a different result"
NOT_REPRODUCED = "a trusted node that rounds differently cannot reproduce it"
UNSTABLE = "the job is unstable: rounding alone changes this update beyond the tolerance"
UNDECIDED = "no trusted node could verify it"


@dataclass(frozen=True, slots=True)
class Result:
    """A peer's signed result of an inner loop: its own, or a replay. `group` is its IP group."""

    peer: str
    group: str
    digest: bytes
    fingerprint: str = ""
    loss: float = 0.0
    answers: int = 0
    correct: int = 0
    signed: common_pb2.Signed = field(default_factory=common_pb2.Signed)

    def has_metrics_of(self, other: Result) -> bool:
        """Whether the stated metrics agree, which the update's digest does not cover."""
        is_near = math.isclose(self.loss, other.loss, rel_tol=LOSS_APART_MAX, abs_tol=LOSS_NOISE)
        most = CORRECT_NOISE + LOSS_APART_MAX * self.answers
        return (
            is_near and self.answers == other.answers and abs(self.correct - other.correct) <= most
        )


class Outcome(Enum):
    """How a result compares with another."""

    NEAR = auto()
    FAR = auto()
    MISSING = auto()  # it was not delivered, so it cannot be compared


@dataclass(slots=True, eq=False)
class Case:
    """The verification of one update, from the round after step `after`.

    Attributes:
        patience_s: the time for a replay, and again for comparing its result.
        blocks: the round waits for the ruling.
        verifiers: those drawn; empty if a trusted node verifies it.
        results: the replays, by peer.
        outcomes: by peer and the peer that it was compared with.
        due: by when each awaited replay or comparison of a peer's result must be done.
        excused: the verifiers that have dropped out.
        is_trial: the update is a newcomer's, and only decides on its standing.
        may_redraw: a verifier that goes offline may be replaced by others, once.
        tests_stability: the judge repeats its replay with other rounding, before it blames a
            machine that rounds differently. `is_unstable` is the outcome.
    """

    update: Result
    after: int
    patience_s: float
    blocks: bool = True
    verifiers: tuple[str, ...] = ()
    judge: str = ""
    results: dict[str, Result] = field(default_factory=dict)
    outcomes: dict[tuple[str, str], Outcome] = field(default_factory=dict)
    due: dict[str, float] = field(default_factory=dict)
    excused: dict[str, None] = field(default_factory=dict)
    is_trial: bool = False
    may_redraw: bool = False
    tests_stability: bool = False
    is_unstable: bool | None = None

    @property
    def awaited(self) -> list[str]:
        """The peers whose replays are outstanding."""
        if self.tests_stability:
            return [self.judge]
        asked = (*self.verifiers, self.judge) if self.judge else self.verifiers
        return [peer for peer in asked if peer not in self.results and peer not in self.excused]

    @property
    def pairs(self) -> list[tuple[Result, Result]]:
        """The comparisons that decide the case at this stage: a result, and its reference."""
        replays = [self.results[p] for p in self.verifiers if p in self.results]
        replays = [result for result in replays if result.peer not in self.excused]
        if self.judge in self.results:
            return [(result, self.results[self.judge]) for result in (self.update, *replays)]
        return [(result, self.update) for result in replays]

    def outcome(self, result: Result, reference: Result) -> Outcome | None:
        """How two results compare; None until their updates have been compared."""
        if not result.has_metrics_of(reference):
            return Outcome.FAR
        if result.digest == reference.digest:
            return Outcome.NEAR
        return self.outcomes.get((result.peer, reference.peer))


@dataclass(frozen=True, slots=True)
class Ruling:
    """The end of a case. `why` is set if the update does not count.

    Attributes:
        faulty: results that are proven wrong by the judge's, `reference`.
        unproven: results that differ from it too, which other rounding might explain.
    """

    case: Case
    why: str = ""
    faulty: tuple[Result, ...] = ()
    unproven: tuple[Result, ...] = ()
    reference: Result | None = None


@dataclass(frozen=True, slots=True)
class DroppedOut:
    """A verifier has not delivered its replay in time."""

    peer: str


def draw_verifiers(
    authors: Sequence[str], pool: Collection[str], count: int, rng: random.Random
) -> dict[str, tuple[str, ...]]:
    """Draws up to `count` verifiers for each author: its successors in a random ring.

    So each author's verifiers are a uniform sample of the others, and the work is spread evenly.
    Choosing idle peers instead would favour accomplices, who agree without computing.
    """
    ring = sorted({*authors, *pool})
    rng.shuffle(ring)
    places = {peer: place for place, peer in enumerate(ring)}
    drawn, eligible = {}, frozenset(pool)
    for author in authors:
        others = (ring[(places[author] + ahead) % len(ring)] for ahead in range(1, len(ring)))
        drawn[author] = tuple(islice(filter(eligible.__contains__, others), count))
    return drawn


def is_proven_wrong(result: Result, reference: Result) -> bool:
    """Whether a result that is far from the judge's cannot be blamed on rounding."""
    return result.fingerprint == reference.fingerprint


class UpdateVerification:
    """The open cases of one network.

    Args:
        rng: no other peer may be able to predict it.
        judge_s: the least time that a trusted node gets for a replay.
        pool: returns all peers with standing.
    """

    def __init__(
        self,
        trusted: Collection[str],
        rng: random.Random,
        judge_s: float,
        pool: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self.cases: list[Case] = []
        self._trusted, self._rng, self._judge_s, self._pool = trusted, rng, judge_s, pool

    def open(self, case: Case) -> None:
        """Opens a case that a trusted node decides, such as a newcomer's."""
        self.cases.append(case)

    def draw(self, cases: Sequence[Case], pool: Collection[str], count: int) -> None:
        """Opens a round's cases, once all their updates are held.

        `pool` has all peers with standing. A trusted node that is drawn needs no second opinion.
        """
        drawn = draw_verifiers([case.update.peer for case in cases], pool, count, self._rng)
        for case in cases:
            verifiers = drawn[case.update.peer]
            case.judge = next((peer for peer in verifiers if peer in self._trusted), "")
            if not case.judge and len(verifiers) == count:
                case.verifiers = verifiers
            self.cases.append(case)

    def is_busy(self, peer: str) -> bool:
        """Whether a peer has a replay to do."""
        return any(peer in case.awaited for case in self.cases)

    def task_for(self, peer: str, now: float) -> Case | None:
        """The case that a peer should replay now, if any; its time starts with the first call."""
        case = next((c for c in self.cases if peer in c.awaited and peer in c.due), None)
        case = case or next((c for c in self.cases if peer in c.awaited), None)
        if case is not None:
            case.due.setdefault(peer, now + self._patience_s(case, peer))
        return case

    def busy_s(self, case: Case, peer: str, now: float) -> float:
        """For how long a peer has been working on a replay."""
        until = case.due.get(peer, math.inf)
        return max(0.0, now - until + self._patience_s(case, peer)) if until > -math.inf else 0.0

    def replayed(self, case: Case, result: Result, now: float) -> None:
        """Takes the result of a replay."""
        if result.peer in case.awaited:
            case.results[result.peer] = result
            case.due[result.peer] = now + self._patience_s(case, result.peer)

    def tested(self, case: Case, *, is_unstable: bool) -> None:
        """Takes the outcome of a judge's test of stability."""
        case.tests_stability, case.is_unstable = False, is_unstable

    def failed(self, case: Case, peer: str) -> None:
        """Notes that a peer cannot do a replay."""
        if peer in case.awaited:
            case.due[peer] = -math.inf

    def comparisons(self) -> list[tuple[Case, Result, Result]]:
        """The updates that must be compared within the tolerance, each with its reference."""
        return [(c, *pair) for c in self.cases for pair in c.pairs if c.outcome(*pair) is None]

    def deadline(self) -> float:
        """When `advance` must be called next."""
        times = (case.due.get(peer) for case in self.cases for peer in self._outstanding(case))
        return min((at for at in times if at is not None), default=math.inf)

    def advance(self, ready: Mapping[str, str], now: float) -> list[Ruling | DroppedOut]:
        """Hands failed or disputed replays to trusted nodes, and closes the cases that are decided.

        `ready` has the peers that can replay now, with their fingerprints.
        """
        effects: list[Ruling | DroppedOut] = []
        for case in list(self.cases):
            effects += self._excuse(case, ready, now)
            if (ruling := self._ruling(case, ready, now)) is not None:
                self.cases.remove(case)
                effects.append(ruling)
        return effects

    def _patience_s(self, case: Case, peer: str) -> float:
        return case.patience_s + self._judge_s * (peer == case.judge)

    def _outstanding(self, case: Case) -> list[str]:
        """The peers whose replays, or the comparisons that follow them, are outstanding."""
        unknown = [result.peer for result, to in case.pairs if case.outcome(result, to) is None]
        if case.judge in case.results:
            return [case.judge] if unknown or case.tests_stability else []
        return [*case.awaited, *unknown]

    def _excuse(self, case: Case, ready: Container[str], now: float) -> Iterable[DroppedOut]:
        """Gives up on the verifiers that are gone or late, or withhold their results."""
        for peer in self._outstanding(case):
            is_gone = peer not in ready and peer not in case.results
            if is_gone and peer in case.due and self._redraw(case, peer, ready):
                return
            if peer != case.judge and (is_gone or now >= case.due.get(peer, math.inf)):
                case.excused[peer] = None
                yield from () if is_gone else (DroppedOut(peer),)
        for result, reference in case.pairs:
            if result.peer in case.verifiers and case.outcome(result, reference) is Outcome.MISSING:
                case.excused[result.peer] = None
                yield DroppedOut(result.peer)

    def _redraw(self, case: Case, gone: str, ready: Container[str]) -> bool:
        """Replaces a verifier that is gone, unless a trusted node should take its place."""
        if not case.may_redraw or case.judge or self.needs_judge(case):
            return False
        if any(peer in ready and not self.is_busy(peer) for peer in self._trusted):
            return False
        pool = sorted({*self._pool()} - {case.update.peer, *case.verifiers})
        drawn = self._rng.sample(pool, min(len(pool), SUBSTITUTES))
        if len(drawn) < SUBSTITUTES or any(peer in self._trusted for peer in drawn):
            return False
        case.verifiers = (*(peer for peer in case.verifiers if peer != gone), *drawn)
        case.may_redraw = False
        return True

    def _ruling(self, case: Case, ready: Mapping[str, str], now: float) -> Ruling | None:
        outcomes = [case.outcome(*pair) for pair in case.pairs]
        if case.judge in case.results:
            is_late = now >= case.due[case.judge]
            if is_late or (case.tests_stability and case.judge not in ready):
                return self._judgement(case)
            if None in outcomes or case.tests_stability:
                return None
            ruling = self._judgement(case)
            if ruling.unproven and case.is_unstable is None:
                case.tests_stability = True
                case.due[case.judge] = now + self._patience_s(case, case.judge)
                return None
            return ruling
        if not case.judge and not self.needs_judge(case):
            return None if case.awaited or None in outcomes else Ruling(case)
        if now >= case.due.get(case.judge, math.inf):
            return Ruling(case, UNDECIDED)
        if case.judge not in ready:
            case.due.pop(case.judge, None)
            case.judge = self._judge_for(case, ready)
        return None if case.judge else Ruling(case, UNDECIDED)

    def needs_judge(self, case: Case) -> bool:
        """Whether a case cannot end with the agreement of all its verifiers."""
        is_disputed = any(case.outcome(*pair) is Outcome.FAR for pair in case.pairs)
        return not case.verifiers or bool(case.excused) or is_disputed

    def _judge_for(self, case: Case, ready: Mapping[str, str]) -> str:
        """The least busy trusted node, preferably one that can reproduce an honest update."""

        def rank(peer: str) -> tuple[bool, int, bool]:
            pair = ready[peer], case.update.fingerprint
            load = sum(peer in other.awaited for other in self.cases)
            return not may_compare(pair), load, pair[0] != pair[1]

        return min((peer for peer in ready if peer in self._trusted), key=rank, default="")

    def _judgement(self, case: Case) -> Ruling:
        reference = case.results[case.judge]
        wrong = [pair[0] for pair in case.pairs if case.outcome(*pair) is Outcome.FAR]
        faulty = tuple(result for result in wrong if is_proven_wrong(result, reference))
        unproven = tuple(result for result in wrong if result not in faulty)
        why = "" if case.outcome(case.update, reference) is Outcome.NEAR else UNDECIDED
        if case.update in wrong:
            why = FALSE if case.update in faulty else NOT_REPRODUCED
            why = UNSTABLE if case.is_unstable and why != FALSE else why
        return Ruling(case, why, faulty, unproven, reference)
