"""Cheap tests that find updates which look wrong, so that they are replayed. Sans-I/O.

The *norm* screen finds zero and scaled updates, the *cosine* screen flipped and random ones, and
the *duplicate* screen copied and stale ones. None finds a backdoor in an otherwise honest update.

An honest update can fail too, so a failure only causes a replay, and never a penalty. For the same
reason, an update fails if its round has no other. But each screen lets pass what the job's recent
verified updates have looked like. So a screen that cannot tell honest from false ones is off.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from p2pnet.v1.pnode_pb2 import UpdateSketch

NORM_RATIO_MAX = 1.25  # to the others' median, in either direction
COSINE_SHARE_MIN = 0.25  # of the round's usual cosine; a random update has none of it
COSINE_MARGIN = 0.25  # likewise, below the lowest honest one
# Below this usual cosine, honest updates scatter down to 0. A quarter of it is four standard errors
# of a sketch.
SIGNIFICANT_COSINE = 0.1
DUPLICATE_COSINE = 0.95
SKETCHES_REMEMBERED = 128  # two of the largest rounds
HONEST_REMEMBERED = 64  # the next honest update is more extreme than these once in 65 times
FAILED_WEIGHT = 0.25  # of a round, in a moving average


@dataclass(frozen=True, slots=True)
class Scores:
    """How an update compares with the others of its round.

    More steps lengthen an update at most in proportion, while larger batches hardly do. So every
    norm between those two cases is usual.

    Attributes:
        of_least_norm, of_most_norm: its norm, relative to the two ends of that range.
        of_usual_cosine: likewise for its cosine; infinite if updates have too little in common.
        closest_cosine: with any of them, or with an earlier update.
    """

    of_least_norm: float
    of_most_norm: float
    of_usual_cosine: float
    closest_cosine: float


@dataclass(slots=True)
class Sketch:
    """What the screens know of an update; see `community.member.sketches`."""

    samples: float
    norm: float
    signs: int
    bits: int
    is_gradient: bool = False
    scores: Scores | None = None  # once it is screened

    @classmethod
    def of(cls, sketch: UpdateSketch, samples: float, *, is_gradient: bool = False) -> Sketch:
        """Converts the aggregator's sketch of an update over so many samples."""
        signs = int.from_bytes(sketch.signs, "big")
        return cls(samples or 1, sketch.norm, signs, 8 * len(sketch.signs), is_gradient)

    def cosine(self, other: Sketch) -> float:
        """Estimates the cosine similarity of the two updates; 0 if one is zero."""
        if not (self.norm and other.norm):
            return 0.0
        return math.cos(math.pi * (self.signs ^ other.signs).bit_count() / self.bits)


class Screens:
    """Screens the rounds of one network, and remembers their most recent updates.

    Attributes:
        failed_share: of the updates in recent rounds that allowed a comparison.
    """

    def __init__(self) -> None:
        self._earlier = deque[Sketch](maxlen=SKETCHES_REMEMBERED)
        self.job_begins()

    def job_begins(self) -> None:
        """Forgets what was usual in the last job."""
        self.failed_share = self._usual_cosine = 0.0
        # Gradients vary far more than pseudo-gradients, so each kind has its own.
        self._honest = {kind: deque[Scores](maxlen=HONEST_REMEMBERED) for kind in (False, True)}

    def screen_round(self, sketches: Mapping[str, Sketch]) -> list[str]:
        """Takes a round's updates by author, and returns the authors that pass all screens."""
        earlier = list(self._earlier)
        self._earlier.extend(sketches.values())
        if len(sketches) < 2:
            return []
        others = {peer: [sketches[each] for each in sketches if each != peer] for peer in sketches}
        cosines = {peer: _median_cosine(sketch, others[peer]) for peer, sketch in sketches.items()}
        before, self._usual_cosine = self._usual_cosine, statistics.median_high(cosines.values())
        # Of only two updates, a false one would decide what is usual.
        usual = self._usual_cosine if len(sketches) > 2 else before
        passed = []
        for peer, sketch in sketches.items():
            sketch.scores = _scores(sketch, others[peer], earlier, cosines[peer], usual)
            honest = self._honest[sketch.is_gradient]
            screens = has_usual_norm, has_usual_cosine, is_original
            if all(passes(sketch.scores, honest) for passes in screens):
                passed.append(peer)
        if not earlier:
            return []  # they might be stale
        self.failed_share += FAILED_WEIGHT * (1 - len(passed) / len(sketches) - self.failed_share)
        return passed

    def were_honest(self, sketches: Iterable[Sketch]) -> None:
        """Takes the trusted and the verified updates of a round in which none was rejected."""
        for sketch in sketches:
            if sketch.scores is not None and math.isfinite(sketch.scores.of_most_norm):
                self._honest[sketch.is_gradient].append(sketch.scores)


def _median_cosine(sketch: Sketch, others: Sequence[Sketch]) -> float:
    """Neither one flipped update lowers it, nor does a copy raise it."""
    cosines = list(map(sketch.cosine, others))
    return statistics.median_high([each for each in cosines if each < DUPLICATE_COSINE] or cosines)


def _scores(
    sketch: Sketch, others: Sequence[Sketch], earlier: Sequence[Sketch], cosine: float, usual: float
) -> Scores:
    share = sketch.samples / statistics.median(each.samples for each in others)
    norms = [each.norm for each in others if each.norm]
    ratio = sketch.norm and (sketch.norm / statistics.median(norms) if norms else math.inf)
    # An update's signal-to-noise ratio grows with the root of its samples.
    expected = usual * math.sqrt(min(1.0, share))
    return Scores(
        of_least_norm=ratio / min(1.0, share),
        of_most_norm=ratio / max(1.0, share),
        of_usual_cosine=cosine / expected if expected >= SIGNIFICANT_COSINE else math.inf,
        closest_cosine=max(map(sketch.cosine, (*others, *earlier))),
    )


def has_usual_norm(scores: Scores, honest: Sequence[Scores]) -> bool:
    """The norm screen."""
    least = min((1.0, *(each.of_least_norm for each in honest))) / NORM_RATIO_MAX
    most = max((1.0, *(each.of_most_norm for each in honest))) * NORM_RATIO_MAX
    return scores.of_least_norm >= least and scores.of_most_norm <= most


def has_usual_cosine(scores: Scores, honest: Sequence[Scores]) -> bool:
    """The cosine screen."""
    least = min((COSINE_SHARE_MIN, *(each.of_usual_cosine - COSINE_MARGIN for each in honest)))
    return scores.of_usual_cosine >= least


def is_original(scores: Scores, honest: Sequence[Scores]) -> bool:
    """The duplicate screen. It cannot tell who has copied, so both updates fail."""
    most = max((DUPLICATE_COSINE, *(each.closest_cosine for each in honest)))
    return scores.closest_cosine < most
