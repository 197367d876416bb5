"""Mixes datasets by weights.

A dataset's weight is how often an epoch has each of its samples. So all weights 1 concatenate the
datasets, and the mixture depends on nothing but them and their order.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Sequence

import numpy as np

from p2pnet.base.text import counted
from p2pnet.data.arrays import Array
from p2pnet.data.datasets import sample_order
from p2pnet.data.token_samples import IGNORED, concatenate, samples_of
from p2pnet.errors import UsageError

WEIGHT_MAX = 1000
MIXED_MAX = 1 << 28
_WEIGHT = re.compile(r"(.+?)([#&])weight=([^#&\[]*)(&?)([^/]*)", re.DOTALL)


class NoSamplesError(UsageError):
    """A dataset has nothing for this model and objective. A mixture goes on without it."""


def split_weight(ref: str) -> tuple[str, float | None]:
    """Removes `#weight=W` from a reference. Raises UsageError if W is not a usable number."""
    match = _WEIGHT.fullmatch(ref)
    if match is None or (match[2] == "&" and "#" not in match[1]) or os.path.exists(ref):
        return ref, None
    before, mark, given, more, after = match.groups()
    try:
        weight = float(given)
    except ValueError:
        weight = math.nan
    if not 0 < weight <= WEIGHT_MAX:
        raise UsageError(
            f"{ref}: a weight says how often an epoch has each sample: give a number above 0 and "
            f"up to {WEIGHT_MAX}, such as 2 or 0.25"
        )
    return before + mark * bool(more) + after, weight


def weighted_count(samples: int, weight: float) -> int:
    """How many samples an epoch takes from a dataset."""
    return max(1, round(samples * weight))


def weighted_rows(samples: int, weight: float) -> Array:
    """The rows that an epoch takes from a dataset. A fraction is a fixed random choice."""
    repeats, rest = divmod(weighted_count(samples, weight), samples)
    chosen = np.sort(sample_order(samples, 0, 0)[:rest])
    return np.concatenate([np.tile(np.arange(samples), repeats), chosen])


def mix(
    parts: Sequence[tuple[str, float, tuple[Array, Array]]],
) -> tuple[tuple[Array, Array], list[str]]:
    """Mixes a language model's datasets, each given as its name, its weight, and `(x, y)`.

    Returns `(x, y)`, shuffled so that any range has the same shares, and a sentence on each share.

    Raises:
        UsageError: the mixture is too large, or its parts have different forms.
    """
    if sum(weight * len(y) for _, weight, (_, y) in parts) > MIXED_MAX:
        raise UsageError(f"a mixture has up to {MIXED_MAX:,} samples: use smaller weights")
    rows = [weighted_rows(len(y), weight) for _, weight, (_, y) in parts]
    order = sample_order(sum(map(len, rows)), 0, 0)
    tokenized = [samples_of(*pair) for *_, pair in parts]
    chosen = [found[at] for found, at in zip(tokenized, rows, strict=True) if found is not None]
    if len(chosen) == len(parts):
        trained, mixed = [found.totals.trained for found in chosen], concatenate(chosen)[order]
        x, y = mixed.x, mixed.y
    elif chosen or len({(x.shape[1:], y.shape[1:]) for *_, (x, y) in parts}) > 1:
        arrays = next(part[0] for part, found in zip(parts, tokenized, strict=True) if not found)
        raise UsageError(f"{arrays} has arrays, which mix only with arrays of the same width")
    else:
        xs, ys = (
            [pair[side][at] for (*_, pair), at in zip(parts, rows, strict=True)] for side in (0, 1)
        )
        trained = [int((targets != IGNORED).sum()) for targets in ys]
        x, y = np.concatenate(xs)[order], np.concatenate(ys)[order]
    shares = [
        f"{name} with weight {weight:g}: {counted(len(at), 'sample')} "
        f"({len(at) / len(order):.1%}) and {counted(tokens, 'trained token')} "
        f"({tokens / max(1, sum(trained)):.1%}) of an epoch"
        for (name, weight, _), at, tokens in zip(parts, rows, trained, strict=True)
    ]
    return (x, y), shares
