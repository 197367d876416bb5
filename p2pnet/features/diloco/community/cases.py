"""Verifies volunteers' updates by having others replay their inner loops. Sans-I/O.

A verifier is told what to train, but not the author's result, so it cannot agree without computing.
An update counts if all its verifiers reproduce it. If one gets a different result, a trusted node
replays it as the *judge*, and all results are compared with the judge's. So an author that is
caught cannot escape. A judge may be faulty too: before it blames anybody, a second one is asked.

A judge also replaces a verifier that cannot deliver. But trusted nodes could not keep up with a
large community's pauses and slow machines, so while they are busy, several take its place.
"""

from __future__ import annotations

import math
import random
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import islice, pairwise

from p2pnet.graph.attestations import may_compare
from p2pnet.v1 import common_pb2

LOSS_APART_MAX, LOSS_NOISE = 0.05, 1e-3  # relative, and absolute
# How many must agree in place of one verifier, by the least share of the pool that is able to.
# The fewer are, the more of them may be accomplices, who agree without computing.
SUBSTITUTES = {0.8: 2, 0.65: 3}
REDRAWS_MAX = 4  # in one case
JUDGE_QUEUE_MAX = 2  # replays, beyond which substitutes are preferred to a trusted node
PATIENCE = 2.0  # a slow verifier gets this multiple of its expected time
CORRECT_NOISE = 2  # predictions that rounding may flip in any case

FALSE = "a trusted node got a different result"
NOT_REPRODUCED = "a trusted node with other rounding or software cannot reproduce it"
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
    software: str = ""
    samples: int = 0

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
        limit_s: a verifier is too slow if it would need longer, with its earlier replays.
        verifiers: those drawn; empty if a trusted node verifies it.
        unable: those of them that could not be expected to deliver.
        second: the trusted node that checks the judge.
        results: the replays, by peer.
        outcomes: by peer and the peer that it was compared with.
        due: by when each awaited replay or comparison of a peer's result must be done.
        began: when each peer was told of its replay.
        excused: the peers that have dropped out, and have no substitutes.
        replaced: the others, with their substitutes.
        is_trial: the update is a newcomer's, and only decides on its standing.
        is_control: the update is committed, and only tests its verifier, a faulty trusted node.
        tests_stability: the judge repeats its replay with other rounding, before it blames a
            machine that rounds differently. `is_unstable` is the outcome.
    """

    update: Result
    after: int
    patience_s: float
    blocks: bool = True
    limit_s: float = math.inf
    verifiers: tuple[str, ...] = ()
    unable: tuple[str, ...] = ()
    judge: str = ""
    second: str = ""
    results: dict[str, Result] = field(default_factory=dict)
    outcomes: dict[tuple[str, str], Outcome] = field(default_factory=dict)
    due: dict[str, float] = field(default_factory=dict)
    began: dict[str, float] = field(default_factory=dict)
    excused: dict[str, None] = field(default_factory=dict)
    replaced: dict[str, list[str]] = field(default_factory=dict)
    is_trial: bool = False
    is_control: bool = False
    tests_stability: bool = False
    is_unstable: bool | None = None

    @property
    def awaited(self) -> list[str]:
        """The peers whose replays are outstanding."""
        if self.tests_stability:
            return [self.judge]
        asked = filter(None, (*self.verifiers, self.judge, self.second))
        return [peer for peer in asked if peer not in self.results and peer not in self.excused]

    def awaits(self, peer: str) -> bool:
        """Whether a peer is in `awaited`."""
        is_asked = peer in self.verifiers or peer in (self.judge, self.second)
        return is_asked and peer in self.awaited

    @property
    def claims(self) -> list[Result]:
        """The volunteers' results: the update, and its verifiers' replays."""
        delivered = (p for p in self.verifiers if p in self.results and p not in self.excused)
        return [self.update, *(self.results[peer] for peer in delivered)]

    @property
    def judgements(self) -> list[Result]:
        """The trusted nodes' results, the judge's first."""
        return [self.results[peer] for peer in (self.judge, self.second) if peer in self.results]

    @property
    def pairs(self) -> list[tuple[Result, Result]]:
        """The comparisons that decide the case at this stage: a result, and its reference."""
        claims, references = self.claims, sorted(self.judgements, key=lambda each: each.peer)
        if not references:
            return [(result, self.update) for result in claims[1:]]
        pairs = [(result, reference) for reference in references for result in claims]
        return [*pairs, *pairwise(references)]

    @property
    def is_disputed(self) -> bool:
        """Whether any two results are far apart."""
        return any(self.outcome(*pair) is Outcome.FAR for pair in self.pairs)

    @property
    def outvoted(self) -> str:
        """Of two trusted nodes that disagree, the only one that no volunteer agrees with."""
        if len(self.judgements) < 2 or self.outcome(*self.pairs[-1]) is not Outcome.FAR:
            return ""
        alone = [each.peer for each in self.judgements if not self.reproduced_by(each)]
        return alone[0] if len(alone) == 1 else ""

    def reproduced_by(self, *references: Result) -> list[Result]:
        """The volunteers' results that are near any of these."""
        return [
            result
            for result in self.claims
            if any(self.outcome(result, each) is Outcome.NEAR for each in references)
        ]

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
        unproven: results that differ from it too, which other rounding or software might explain.
        outvoted: a trusted node that has computed wrongly.
    """

    case: Case
    why: str = ""
    faulty: tuple[Result, ...] = ()
    unproven: tuple[Result, ...] = ()
    reference: Result | None = None
    outvoted: str = ""


@dataclass(frozen=True, slots=True)
class DroppedOut:
    """A verifier has not delivered its replay in time. `is_gone`: it has paused or is offline."""

    peer: str
    is_gone: bool = False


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
    """Whether a result that is far from the judge's cannot be blamed on rounding, or an upgrade."""
    return (result.fingerprint, result.software) == (reference.fingerprint, reference.software)


class UpdateVerification:
    """The open cases of one network.

    Args:
        rng: no other peer may be able to predict it.
        judge_s: the least time that a trusted node gets for a replay.
        pool: returns all peers with standing.
        replay_s: returns a peer's expected time for a replay: 0 if unknown, infinite if it cannot.
        agrees: returns whether a trusted node's build is known to agree with that of a result.
    """

    def __init__(
        self,
        trusted: Collection[str],
        rng: random.Random,
        judge_s: float,
        pool: Callable[[], Collection[str]] = tuple,
        replay_s: Callable[[str, Case], float] = lambda peer, case: 0.0,
        agrees: Callable[[str, Result], bool] = lambda peer, result: True,
    ) -> None:
        self.cases: list[Case] = []
        self._trusted, self._rng, self._judge_s, self._pool = trusted, rng, judge_s, pool
        self._replay_s, self._agrees = replay_s, agrees

    def open(self, case: Case) -> None:
        """Opens a case that a trusted node decides, such as a newcomer's."""
        self.cases.append(case)

    def draw(
        self, cases: Sequence[Case], pool: Collection[str], count: int, now: float = 0.0
    ) -> None:
        """Opens a round's cases, once all their updates are held.

        `pool` has all peers with standing. A trusted node that is drawn verifies alone.
        """
        drawn = draw_verifiers([case.update.peer for case in cases], pool, count, self._rng)
        queues = self._queues(now)
        for case in cases:
            verifiers = drawn[case.update.peer]
            able = [peer for peer in verifiers if self._is_able(peer, case, queues)]
            case.judge = next((peer for peer in able if peer in self._trusted), "")
            if not case.judge and len(verifiers) == count:
                case.verifiers = verifiers
                case.unable = tuple(peer for peer in verifiers if peer not in able)
            for peer in filter(able.__contains__, case.awaited):
                queues[peer].append(self._replay_s(peer, case))
            self.cases.append(case)

    def is_busy(self, peer: str) -> bool:
        """Whether a peer has a replay to do."""
        return any(case.awaits(peer) for case in self.cases)

    def task_for(self, peer: str, now: float) -> Case | None:
        """The case that a peer should replay now, if any; its time starts with the first call.

        Trials come first: they are short, and their authors are idle meanwhile.
        """
        waiting = [case for case in self.cases if case.awaits(peer)]
        case = min(
            waiting, key=lambda each: (peer not in each.due, not each.is_trial), default=None
        )
        if case is not None:
            case.began.setdefault(peer, now)
            case.due.setdefault(peer, now + self._patience_s(case, peer))
        return case

    def busy_s(self, case: Case, peer: str, now: float) -> float:
        """For how long a peer has been working on a replay."""
        return now - case.began.get(peer, now)

    def replayed(self, case: Case, result: Result, now: float) -> None:
        """Takes the result of a replay."""
        if result.peer in case.awaited:
            case.results[result.peer] = result
            case.due[result.peer] = now + self._patience_s(case, result.peer)
            if result.peer == case.second:
                case.due[case.judge] = case.due[case.second]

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
            if case.is_control:
                ruling = self._control(case, now)
            else:
                effects += self._excuse(case, ready, now)
                ruling = self._ruling(case, ready, now)
            if ruling is not None:
                self.cases.remove(case)
                effects.append(ruling)
        return effects

    def _patience_s(self, case: Case, peer: str) -> float:
        if peer in self._trusted:
            return case.patience_s + self._judge_s
        expected_s = self._replay_s(peer, case)
        return max(case.patience_s, PATIENCE * expected_s if expected_s <= case.limit_s else 0.0)

    def _queues(self, now: float) -> defaultdict[str, list[float]]:
        """The time that each peer still needs for each of its replays."""
        queues = defaultdict[str, list[float]](list)
        for case in self.cases:
            for peer in case.awaited:
                if peer not in case.unable:
                    left_s = self._replay_s(peer, case) - self.busy_s(case, peer, now)
                    queues[peer].append(max(0.0, left_s))
        return queues

    def _is_able(self, peer: str, case: Case, queues: Mapping[str, list[float]]) -> bool:
        total_s = sum(queues.get(peer, ())) + self._replay_s(peer, case)
        return total_s < math.inf and total_s <= case.limit_s

    def _outstanding(self, case: Case) -> list[str]:
        """The peers whose replays, or the comparisons that follow them, are outstanding."""
        if case.second in case.awaited:
            return [case.second]
        unknown = [result.peer for result, to in case.pairs if case.outcome(result, to) is None]
        if case.judge in case.results:
            return [case.judge] if unknown or case.tests_stability else []
        return [*case.awaited, *unknown]

    def _excuse(self, case: Case, ready: Container[str], now: float) -> Iterable[DroppedOut]:
        """Gives up on the peers that are too slow, gone or late, or withhold their results."""
        missing = (pair[0].peer for pair in case.pairs if case.outcome(*pair) is Outcome.MISSING)
        withheld = [peer for peer in missing if peer in case.verifiers]
        for peer in dict.fromkeys((*self._outstanding(case), *withheld)):
            has_failed = peer in withheld or now >= case.due.get(peer, math.inf)
            is_absent = peer not in case.results and (peer not in ready or peer in case.unable)
            if peer == case.judge or not (has_failed or is_absent):
                continue
            if peer == case.second:
                case.excused[peer], case.second = None, ""
                case.due[case.judge] = now + self._patience_s(case, case.judge)
                continue
            if peer in case.began:
                yield DroppedOut(peer, is_gone=peer not in ready)
            if self._redraw(case, peer, ready, now):
                continue
            if peer in self._trusted:  # it is too slow, but nobody else can take its place
                case.verifiers = case.unable = ()
                return
            case.excused[peer] = None

    def _redraw(self, case: Case, gone: str, ready: Container[str], now: float) -> bool:
        """Replaces a verifier by volunteers, unless a trusted node should take its place."""
        if len(case.replaced) >= REDRAWS_MAX or case.judge or self.needs_judge(case):
            return False
        queues = self._queues(now)
        free = (p for p in self._trusted if p in ready and len(queues[p]) < JUDGE_QUEUE_MAX)
        if any(self._is_able(peer, case, queues) for peer in free):
            return False
        drawn = {case.update.peer, *case.verifiers, *case.replaced, *self._trusted}
        others = sorted({*self._pool()} - drawn)
        able = [peer for peer in others if self._is_able(peer, case, queues)]
        needed = [n for share, n in SUBSTITUTES.items() if len(able) >= max(n, share * len(others))]
        if not needed:
            return False
        count = 1 if any(gone in each for each in case.replaced.values()) else min(needed)
        case.replaced[gone] = self._rng.sample(able, count)
        case.verifiers = (*(p for p in case.verifiers if p != gone), *case.replaced[gone])
        return True

    def _control(self, case: Case, now: float) -> Ruling | None:
        (peer,) = case.verifiers
        outcome = case.outcome(case.results[peer], case.update) if case.pairs else None
        if outcome is None and now < case.due[peer]:
            return None
        why = "" if outcome is Outcome.NEAR else FALSE if outcome is Outcome.FAR else UNDECIDED
        return Ruling(case, why)

    def _ruling(self, case: Case, ready: Mapping[str, str], now: float) -> Ruling | None:
        if case.judge in case.results:
            return None if case.second in case.awaited else self._judged(case, ready, now)
        if not case.judge and not self.needs_judge(case):
            return None if self._outstanding(case) else Ruling(case)
        if now >= case.due.get(case.judge, math.inf):
            return Ruling(case, UNDECIDED)
        if case.judge not in ready:
            case.due.pop(case.judge, None)
            case.judge = self._judge_for(case, case.update, ready, now)
        return None if case.judge else Ruling(case, UNDECIDED)

    def _judged(self, case: Case, ready: Mapping[str, str], now: float) -> Ruling | None:
        """Rules on a judge's result, once the checks are done that must precede any blame."""
        is_late = now >= case.due[case.judge] or (case.tests_stability and case.judge not in ready)
        if self._outstanding(case) and not is_late:
            return None
        if case.outvoted == case.judge:
            case.judge, case.second = case.second, case.judge
        ruling = self._judgement(case)
        wrong = [each for each in case.claims if each in (*ruling.faulty, *ruling.unproven)]
        if wrong and not (case.second or case.tests_stability):
            comparable = {p: kind for p, kind in ready.items() if self._is_second(p, case)}
            case.second = self._judge_for(case, wrong[0], comparable, now)
            if case.second:
                return None
        may_be_rounding = ruling.outvoted and not is_proven_wrong(*case.judgements)
        if (ruling.unproven or may_be_rounding) and case.is_unstable is None and not is_late:
            case.tests_stability = True
            case.due[case.judge] = now + self._patience_s(case, case.judge)
            return None
        return ruling

    def _is_second(self, peer: str, case: Case) -> bool:
        """Whether a peer could give a second opinion."""
        is_new = peer != case.judge and peer not in case.excused
        return peer in self._trusted and is_new and self._replay_s(peer, case) < math.inf

    def needs_judge(self, case: Case) -> bool:
        """Whether a case cannot end with the agreement of all its verifiers."""
        return not case.verifiers or bool(case.excused) or case.is_disputed

    def _judge_for(self, case: Case, result: Result, ready: Mapping[str, str], now: float) -> str:
        """The trusted node that is done first; if blame is likely, one like a result's author."""
        queues, may_blame = self._queues(now), case.is_disputed or not case.verifiers

        def rank(peer: str) -> tuple[object, ...]:
            pair = ready[peer], result.fingerprint
            unlike = not self._agrees(peer, result), not may_compare(pair), pair[0] != pair[1]
            load = sum(queues[peer]) + self._replay_s(peer, case), len(queues[peer])
            return unlike if may_blame else not may_compare(pair), load, unlike

        return min((peer for peer in ready if peer in self._trusted), key=rank, default="")

    def _judgement(self, case: Case) -> Ruling:
        reference, right = case.results[case.judge], case.reproduced_by(*case.judgements)
        far = (each for each in case.claims if case.outcome(each, reference) is Outcome.FAR)
        wrong = [result for result in far if result not in right]
        faulty = tuple(result for result in wrong if is_proven_wrong(result, reference))
        unproven = tuple(result for result in wrong if result not in faulty)
        why = "" if case.update in right else UNDECIDED
        if case.update in wrong:
            why = FALSE if case.update in faulty else NOT_REPRODUCED
            why = UNSTABLE if case.is_unstable and why != FALSE else why
        outvoted = "" if case.is_unstable else case.outvoted
        return Ruling(case, why, faulty, unproven, reference, outvoted)
