"""Reduces logits on the host: to the top k, which compress well on the wire, or to losses."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pnet.hops.tensors import Array

MASKED_LOGIT = -1e9  # replaces the values that were not requested
PREDICTED = -1  # as a target: whichever token is the likeliest


@dataclass(frozen=True, slots=True)
class TopLogits:
    """Which logits a caller needs. The others are masked, and compress to almost nothing.

    Attributes:
        top_k: the top k logits; 0: all.
        top_logprobs: the top k, as logprobs.
        next: for each position, one more token to include: the text's actual next token.
    """

    top_k: int = 0
    top_logprobs: int = 0
    next: tuple[int, ...] = ()

    def of(self, values: Array) -> Array:
        """Masks an output of shape [samples, tokens, values] or [samples, values]."""
        if self.top_logprobs:
            values = log_softmax(values)
        count = self.top_logprobs or self.top_k
        if not 0 < count < values.shape[-1]:
            return values
        rows = values.reshape(-1, values.shape[-1])
        places = np.stack([top_k_indices(row, count) for row in rows]).reshape(
            *values.shape[:-1], -1
        )
        if self.next and len(self.next) == values.shape[-2]:
            following = np.clip(np.array(self.next), 0, values.shape[-1] - 1)
            following = np.broadcast_to(following[:, None], (*values.shape[:-1], 1))
            places = np.concatenate([places, following], -1)
        found = np.full_like(values, MASKED_LOGIT)
        np.put_along_axis(found, places, np.take_along_axis(values, places, -1), -1)
        return found


ALL_LOGITS = TopLogits()


def top_k_indices(values: Array, count: int) -> Array:
    """The indices of the `count` largest values, unordered.

    A lower bound from the maxima of groups first excludes most values. That is several times faster
    than partitioning the whole vocabulary.
    """
    if count == 1:
        return np.array([values.argmax()])
    groups = min(len(values), 4 * count)
    bests = values[: len(values) // groups * groups].reshape(-1, groups).max(axis=0)
    places = np.flatnonzero(~(values < np.partition(bests, -count)[-count]))  # or NaN
    found: Array = places[np.argpartition(values[places], -count)[-count:]]
    return found


def token_score(logits: Array, target: int, choices: Sequence[int] = ()) -> tuple[float, int]:
    """A target's cross-entropy, and the predicted token; both only among `choices`, if any."""
    own = logits[list(choices)] if choices else logits
    best = int(own.argmax())
    total = np.exp(own - own[best]).sum(dtype=np.float64)
    predicted = choices[best] if choices else best
    right = logits[predicted if target == PREDICTED else target]
    return np.log(total) + own[best] - right, predicted


def log_softmax(values: Array) -> Array:
    """Log-softmax over the last dimension. Rows with masked values are logprobs already."""
    top = values.max(-1, keepdims=True)
    total = np.exp(values - top).sum(-1, keepdims=True, dtype=np.float64)
    chosen = (values <= MASKED_LOGIT).any(-1, keepdims=True)
    found: Array = np.where(chosen, values, values - top - np.log(total)).astype(np.float32)
    return found
