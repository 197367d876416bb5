"""The weights of a pack's targets in the loss, by which objectives other than cross-entropy train.

The gradient of a loss that is a function of the targets' log probabilities is that of a weighted
cross-entropy. The weights may depend on those log probabilities, so the head asks for them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod

import numpy as np

from p2pnet.hops.tensors import Array


class TokenWeights(ABC):
    """Weights one pack.

    Attributes:
        temperature: divides the logits.
        baseline: `GradientRecorder.gradient` of a reference model with the same head, which is
            subtracted. The targets cancel, and the gradient of KL(reference || model) remains.
        is_likeliest: whether each target is the predicted token. The head sets it before `of`.
    """

    temperature = 1.0
    baseline: Array | None = None
    is_likeliest: Array

    @abstractmethod
    def of(self, logprobs: Array) -> Array:
        """The weight of each target. A pack that is recomputed asks again."""


class LogprobRecorder(TokenWeights):
    """Keeps a pack's log probabilities."""

    logprobs: Array

    def of(self, logprobs: Array) -> Array:
        self.logprobs = logprobs
        return np.zeros_like(logprobs)


class GradientRecorder(LogprobRecorder):
    """Also keeps the gradient of each target's cross-entropy with respect to the head's input."""

    gradient: Array
