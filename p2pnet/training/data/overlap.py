"""Finds validation samples that are also trained on, which makes a model look better than it is."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from p2pnet.base.text import counted
from p2pnet.data.token_samples import TokenSamples, samples_of
from p2pnet.hops.tensors import Array

# Of each dataset, so that the check takes seconds at most.
COMPARED_MAX, VALUES_MAX = 200_000, 1 << 28


def overlap_warning(train: tuple[Any, Array], held_out: tuple[Any, Array]) -> str:
    """Says how many validation samples have the inputs of a training sample; "" if none do."""
    wanted = Counter(_digests(*held_out))
    checked, shared, total = wanted.total(), 0, len(held_out[1])
    read = 0
    for digest in _digests(*train):
        shared, read = shared + wanted.pop(digest, 0), read + 1
    if not shared:
        return ""
    is_exact = shared == total or (checked, read) == (total, len(train[1]))
    return overlap_message(shared, total, is_exact=is_exact)


def overlap_message(shared: int, total: int, *, is_exact: bool = True) -> str:
    """The warning that `shared` of `total` validation samples are trained on."""
    return (
        f"the training data also has {'' if is_exact else 'at least '}{shared:,} of the "
        f"{counted(total, 'validation sample')}, so validation overrates the model: "
        "validate on data that is not trained on"
    )


def _digests(x: Any, y: Array) -> Iterator[bytes]:
    """Hashes the inputs of evenly spaced samples: of all, if they are within the limits."""
    if (tokens := samples_of(x, y)) is not None:
        found = _token_rows(tokens)
    else:
        inputs = [x[name] for name in sorted(x)] if isinstance(x, Mapping) else [x]
        rows = _rows(len(y), sum(np.size(values) for values in inputs))
        found = (b"".join(np.asarray(values[row]).tobytes() for values in inputs) for row in rows)
    return (hashlib.blake2b(sample, digest_size=16).digest() for sample in found)


def _token_rows(samples: TokenSamples) -> Iterator[bytes]:
    for sample in samples.read(_rows(len(samples), samples.totals.tokens)):
        yield sample.tokens.astype(np.uint32).tobytes()


def _rows(samples: int, values: int) -> Array:
    return np.arange(0, samples, max(1, -(-samples // COMPARED_MAX), -(-values // VALUES_MAX)))
