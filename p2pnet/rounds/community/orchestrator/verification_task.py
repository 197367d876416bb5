"""The verification of one update: who replays it, and what their results prove. Sans-I/O."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import pairwise

from p2pnet.graph.attestations import is_coarse
from p2pnet.rounds.community.orchestrator.results import Result

# Why an update does not count.
FALSE = "a trusted node got a different result"
NOT_REPRODUCED = "a trusted node with other rounding or software cannot reproduce it"
UNSTABLE = "the job is unstable: rounding alone changes this update beyond the tolerance"
UNDECIDED = "no trusted node could verify it"


class Kind(Enum):
    """What a task's ruling decides."""

    REQUIRED = auto()  # whether an update counts: its round is not committed without the ruling
    SAMPLED = auto()  # whether its author is penalized: its round waits only for a dispute
    TRIAL = auto()  # whether a newcomer gains standing: its update never counts
    SPOT_CHECK = auto()  # whether a faulty trusted node can reproduce a committed update again


class Outcome(Enum):
    """How a result compares with another."""

    NEAR = auto()  # within the tolerance for rounding
    FAR = auto()
    MISSING = auto()  # its signer does not deliver the pseudo-gradient
    FAILED = auto()  # the aggregator could not compare them, for example because its disk is full


class Stability(Enum):
    """Whether rounding alone can change an update beyond the tolerance, as with too high a rate.

    Before a referee blames a machine that rounds differently, it tests that: it repeats its replay
    from weights that differ in the last bit, of float16 if the dispute involves that.
    """

    UNTESTED = auto()
    TESTING = auto()
    STABLE = auto()
    UNSTABLE = auto()


@dataclass(slots=True, eq=False)
class Task:
    """The verification of one update. Only the `VerificationQueue` and its draw change it.

    Attributes:
        after: the step that the update's round starts from.
        patience_s: the time for a replay, and again for comparing its result.
        limit_s: a verifier is too slow if it would need longer, including its earlier replays.
        is_first: its author has no standing yet, so the next round waits for the ruling.
        verifiers: the peers that were drawn; empty if a referee verifies alone.
        unable: those of them that were too slow, or not ready, when they were drawn.
        referee: the trusted node whose replay decides, if one is needed.
        second: the trusted node that checks the referee, before anybody is blamed.
        dropped: the peers that have dropped out without substitutes.
        replaced: the other peers that have dropped out, each with its substitutes.
        began: when each peer was told of its replay.
        due: by when each peer's replay, or then the comparison of its result, must be done.
        micro_batches: how far each trusted node is with its replay.
        results: the replays, by peer.
        outcomes: the aggregator's comparisons, by the peers of a result and of its reference.
    """

    update: Result
    after: int
    patience_s: float
    kind: Kind = Kind.REQUIRED
    limit_s: float = math.inf
    is_first: bool = False

    verifiers: tuple[str, ...] = ()
    unable: tuple[str, ...] = ()
    referee: str = ""
    second: str = ""
    dropped: dict[str, None] = field(default_factory=dict)
    replaced: dict[str, list[str]] = field(default_factory=dict)

    began: dict[str, float] = field(default_factory=dict)
    due: dict[str, float] = field(default_factory=dict)
    micro_batches: dict[str, int] = field(default_factory=dict)
    results: dict[str, Result] = field(default_factory=dict)
    outcomes: dict[tuple[str, str], Outcome] = field(default_factory=dict)
    stability: Stability = Stability.UNTESTED

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert len(set(self.verifiers)) == len(self.verifiers)
        assert not any(peer in self.replaced for peer in self.verifiers)
        if self.kind is Kind.SPOT_CHECK:
            assert len(self.verifiers) == 1
            assert not self.referee
        else:
            assert self.update.peer not in (*self.verifiers, self.referee, self.second)
        if self.kind is Kind.TRIAL:
            assert not self.verifiers
        if self.second or self.stability is not Stability.UNTESTED:
            assert self.referee in self.results
            assert self.referee != self.second

    # What it waits for

    @property
    def awaited(self) -> list[str]:
        """The peers whose replays are outstanding."""
        if self.stability is Stability.TESTING:
            return [self.referee]
        asked = filter(None, (*self.verifiers, self.referee, self.second))
        return [peer for peer in asked if peer not in self.results and peer not in self.dropped]

    def awaits(self, peer: str) -> bool:
        """Whether a peer is in `awaited`. Most are not, which the first test finds quickly."""
        is_asked = peer in self.verifiers or peer in (self.referee, self.second)
        return is_asked and peer in self.awaited

    @property
    def outstanding(self) -> list[str]:
        """The peers whose deadlines are running: for a replay, or for the comparisons after it."""
        if self.second in self.awaited:
            return [self.second]
        uncompared = [result.peer for result, _ in self.pairs_with(None)]
        if self.referee not in self.results:
            return [*self.awaited, *uncompared]
        if uncompared or self.stability is Stability.TESTING:
            return [self.referee]
        return []

    @property
    def needs_referee(self) -> bool:
        """Whether it cannot end with the agreement of all its verifiers. Silence is no consent."""
        return (
            not self.verifiers
            or bool(self.dropped)
            or self.is_disputed
            or bool(self.pairs_with(Outcome.FAILED))
        )

    # What its results show

    @property
    def verifier_results(self) -> list[Result]:
        """The replays of the verifiers that have not dropped out."""
        delivered = (peer for peer in self.verifiers if peer in self.results)
        return [self.results[peer] for peer in delivered if peer not in self.dropped]

    @property
    def volunteer_results(self) -> list[Result]:
        """The update, and its verifiers' replays. A referee rules on all of them."""
        return [self.update, *self.verifier_results]

    @property
    def referee_results(self) -> list[Result]:
        """The trusted nodes' replays, the referee's first."""
        return [self.results[peer] for peer in (self.referee, self.second) if peer in self.results]

    def outcome(self, result: Result, reference: Result) -> Outcome | None:
        """How two results compare; None if the aggregator has yet to compare their updates."""
        if not result.has_metrics_of(reference):
            return Outcome.FAR
        if result.digest == reference.digest:
            return Outcome.NEAR
        return self.outcomes.get((result.peer, reference.peer))

    def pairs_with(self, outcome: Outcome | None) -> list[tuple[Result, Result]]:
        """Of the comparisons that decide the task, those with this outcome.

        Each is a result and its reference: a referee's result if there is one, or else the update.
        """
        if references := self._references:
            pairs = [(result, each) for each in references for result in self.volunteer_results]
            pairs += pairwise(references)
        else:
            pairs = [(result, self.update) for result in self.verifier_results]
        return [pair for pair in pairs if self.outcome(*pair) is outcome]

    @property
    def _references(self) -> list[Result]:
        """`referee_results` in an order that stays if the two trusted nodes swap their roles."""
        return sorted(self.referee_results, key=lambda each: each.peer)

    @property
    def is_disputed(self) -> bool:
        """Whether any result is far from its reference."""
        return bool(self.pairs_with(Outcome.FAR))

    @property
    def was_disputed(self) -> bool:
        """Like `is_disputed`, but it stays true while a referee's result is being compared."""
        outcomes = (self.outcome(result, self.update) for result in self.verifier_results)
        return self.is_disputed or Outcome.FAR in outcomes

    @property
    def involves_float16(self) -> bool:
        """Whether float16 may explain a dispute. It must have been declared before the round."""
        if not (self.update.is_mixed and self.update.allows_float16):
            return False
        results = (self.update, *self.results.values())
        return any(is_coarse(result.fingerprint) for result in results)

    def reproduced_by(self, *references: Result) -> list[Result]:
        """The volunteers' results that are near any of these."""
        return [
            result
            for result in self.volunteer_results
            if any(self.outcome(result, each) is Outcome.NEAR for each in references)
        ]

    @property
    def outvoted(self) -> str:
        """Of two trusted nodes that disagree, the only one that no volunteer agrees with."""
        references = self._references
        if len(references) < 2 or self.outcome(*references) is not Outcome.FAR:
            return ""
        alone = [each.peer for each in references if not self.reproduced_by(each)]
        return alone[0] if len(alone) == 1 else ""

    def referee_ruling(self) -> Ruling:
        """What the referee's replay shows. A result is right if either trusted node agrees."""
        reference = self.results[self.referee]
        right = self.reproduced_by(*self.referee_results)
        wrong = [
            result
            for result in self.volunteer_results
            if result not in right and self.outcome(result, reference) is Outcome.FAR
        ]
        faulty = tuple(result for result in wrong if result.is_computed_like(reference))
        unproven = tuple(result for result in wrong if result not in faulty)
        is_unstable = self.stability is Stability.UNSTABLE
        if self.update in right:
            why = ""
        elif self.update in faulty:
            why = FALSE
        elif self.update in unproven:
            why = UNSTABLE if is_unstable else NOT_REPRODUCED
        else:
            why = UNDECIDED  # the comparison has failed, or is late
        outvoted = "" if is_unstable else self.outvoted
        return Ruling(self, why, faulty, unproven, reference, outvoted)


@dataclass(frozen=True, slots=True)
class Ruling:
    """The end of a task.

    Attributes:
        why: why the update is rejected; empty if it is accepted.
        faulty: the results that are proven wrong, be they the author's or its verifiers'.
        unproven: those that differ too, which other rounding or software might explain.
        reference: the referee's result, if there is one.
        outvoted: a trusted node that has computed wrongly, if any.
    """

    task: Task
    why: str = ""
    faulty: tuple[Result, ...] = ()
    unproven: tuple[Result, ...] = ()
    reference: Result | None = None
    outvoted: str = ""

    @property
    def wrong(self) -> list[Result]:
        """All results that the referee has contradicted, the author's first."""
        contradicted = (*self.faulty, *self.unproven)
        return [result for result in self.task.volunteer_results if result in contradicted]

    @property
    def right_replays(self) -> list[Result]:
        """The replays that get credit: those that were delivered, and not contradicted."""
        void = (*self.task.dropped, *self.task.replaced, self.outvoted)
        delivered = (result for peer, result in self.task.results.items() if peer not in void)
        return [result for result in delivered if result not in self.wrong]
