"""The factors by which the outer step multiplies a round's updates before it adds them. Sans-I/O.

Each function takes every update's *size*, as from `size_of`, and its norm. An update far larger
than the others is scaled down, so that one faulty machine cannot ruin the weights.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping

from p2pnet.rounds.algorithm.assignments import samples_of
from p2pnet.v1.pnode_pb2 import UpdateReport

NORM_MAX = 2.0  # a pseudo-gradient's norm is clipped to this multiple of the others' median
GRADIENT_NORM_MAX = 4.0  # honest gradients vary far more, so this is a multiple of the largest

Sizes = Mapping[str, int]  # by peer
Norms = Mapping[str, float]


def size_of(report: UpdateReport) -> int:
    """What a valid report's update counts for: its samples, or the `targets_of` a gradient."""
    return targets_of(report) if report.assignment.is_gradient else samples_of(report)


def targets_of(report: UpdateReport) -> int:
    """What its loss is a mean over: target tokens, DPO's pairs, or the tokens of GRPO's replies."""
    return report.rollouts.reply_tokens or report.answers


def gradient_weights(targets: Sizes, norms: Norms, clip_norm: float) -> dict[str, float]:
    """For gradients of summed losses: their sum is divided by all targets.

    Args:
        norms: empty if no gradient is to be limited. One that the batch's own `clip_norm` would
            let pass is never limited.
    """
    whole = max(1, sum(targets.values()))
    weights = dict.fromkeys(targets, 1 / whole)
    for peer, norm in norms.items():
        others = _comparable_norms(peer, targets, norms)
        limit = max(GRADIENT_NORM_MAX * max(others, default=math.inf), clip_norm * whole)
        weights[peer] *= _cap(norm, limit)
    return weights


def pseudo_gradient_weights(samples: Sizes, norms: Norms) -> dict[str, float]:
    """A mean by samples, of the updates that have changed anything.

    An inner loop of GRPO changes nothing if all of its groups have equal rewards.
    """
    whole = max(1, sum(count for peer, count in samples.items() if norms[peer]))
    return {
        peer: _median_cap(norms[peer], _comparable_norms(peer, samples, norms)) * count / whole
        for peer, count in samples.items()
    }


def _comparable_norms(peer: str, sizes: Sizes, norms: Norms) -> list[float]:
    """The other updates' norms, except for zeros. Smaller updates are scaled to this one's size."""
    return [
        norm * max(1.0, sizes[peer] / max(1, sizes[other]))
        for other, norm in norms.items()
        if other != peer and norm
    ]


def _median_cap(norm: float, others: list[float]) -> float:
    return _cap(norm, NORM_MAX * statistics.median_high(others) if len(others) > 1 else math.inf)


def _cap(norm: float, limit: float) -> float:
    return limit / norm if norm > limit else 1.0
