"""Cheap tests that find updates which look wrong, so that they are replayed. Sans-I/O.

The *norm* screen finds zero and scaled updates, the *cosine* screen flipped and random ones, and
the *duplicate* screen copied and stale ones. None finds a backdoor in an otherwise honest update.

An honest update can fail too, so a failure only causes a replay, and never a penalty. For the same
reason, an update fails whenever there is too little to compare it with.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from p2pnet.v1.pnode_pb2 import UpdateSketch

NORM_RATIO_MAX = 1.25  # to the others' median, in either direction
COSINE_SHARE_MIN = 0.5  # of the round's usual cosine
SIGNIFICANT_COSINE = 0.025  # four standard errors of a sketch, which noise does not reach
DUPLICATE_COSINE = 0.95
SKETCHES_REMEMBERED = 128  # two of the largest rounds


@dataclass(frozen=True, slots=True)
class Sketch:
    """What the screens know of an update; see `community.member.sketches`."""

    samples: float
    norm: float
    signs: int
    bits: int

    @classmethod
    def of(cls, sketch: UpdateSketch, samples: float) -> Sketch:
        """Converts the aggregator's sketch of an update over so many samples."""
        signs = int.from_bytes(sketch.signs, "big")
        return cls(samples or 1, sketch.norm, signs, 8 * len(sketch.signs))

    def cosine(self, other: Sketch) -> float:
        """Estimates the cosine similarity of the two updates."""
        return math.cos(math.pi * (self.signs ^ other.signs).bit_count() / self.bits)


class Screens:
    """Screens the rounds of one network, and remembers their most recent updates.

    Attributes:
        failed_share: of the updates in the last round that allowed a comparison.
    """

    def __init__(self) -> None:
        self.failed_share = 0.0
        self._earlier = deque[Sketch](maxlen=SKETCHES_REMEMBERED)

    def screen_round(self, sketches: Mapping[str, Sketch]) -> list[str]:
        """Takes a round's updates by author, and returns the authors that pass all screens."""
        earlier = list(self._earlier)
        self._earlier.extend(sketches.values())
        if len(sketches) < 2 or not earlier:
            return []
        others = {peer: [sketches[each] for each in sketches if each != peer] for peer in sketches}
        cosines = {
            peer: statistics.median_low(map(sketch.cosine, others[peer]))
            for peer, sketch in sketches.items()
        }
        usual_cosine = statistics.median_high(cosines.values())
        passed = []
        for peer, sketch in sketches.items():
            share = sketch.samples / statistics.median(each.samples for each in others[peer])
            if (
                has_usual_norm(sketch, others[peer], share)
                and has_usual_cosine(cosines[peer], usual_cosine, share)
                and is_original(sketch, (*others[peer], *earlier))
            ):
                passed.append(peer)
        self.failed_share = 1 - len(passed) / len(sketches)
        return passed


def has_usual_norm(sketch: Sketch, others: Sequence[Sketch], share: float) -> bool:
    """The norm screen, for an update with `share` times the others' samples.

    More steps lengthen an update at most in proportion, while larger batches hardly do. So
    everything between those two cases is usual.
    """
    usual = statistics.median(each.norm for each in others)
    least = usual * min(1.0, share) / NORM_RATIO_MAX
    most = usual * max(1.0, share) * NORM_RATIO_MAX
    return least < sketch.norm < most


def has_usual_cosine(cosine: float, usual: float, share: float) -> bool:
    """The cosine screen. An update's signal-to-noise ratio grows with the root of its samples."""
    expected = usual * math.sqrt(min(1.0, share))
    return cosine >= max(SIGNIFICANT_COSINE, COSINE_SHARE_MIN * expected)


def is_original(sketch: Sketch, others: Iterable[Sketch]) -> bool:
    """The duplicate screen. It cannot tell who has copied, so both updates fail."""
    return all(sketch.cosine(other) < DUPLICATE_COSINE for other in others)
