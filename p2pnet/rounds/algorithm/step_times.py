"""Measures the fixed cost of this machine's steps, from how their time varies with their tokens.

Sans-I/O. A pack takes `fixed_s` however short it is: for reading the weights, and for launching
the kernels. That part does not shrink when more trainers share a batch.
"""

from __future__ import annotations

import math
from collections import deque

import numpy as np

STEPS_TIMED, FITTED_STEPS_MIN = 200, 8
ERROR_SHARE_MAX = 0.1  # of a pack's time, for the standard error of its fixed part
TIMED_PACK_S_MIN = 0.2  # the time of a faster one is mostly that of waiting for threads
_DEVIATIONS_PER_MAD = 1.48  # the standard deviation of normal noise, per median absolute deviation
_LEAST_S = 1e-3  # since 0 means unknown


class StepTimes:
    """The recent steps of one network, in this machine's own inner loops and in its replays."""

    def __init__(self) -> None:
        self._packs: deque[tuple[float, float]] = deque(maxlen=STEPS_TIMED)  # tokens and seconds

    def add(self, packs: int, tokens: int, seconds: float) -> None:
        """Takes a step."""
        if packs:
            self._packs.append((tokens / packs, seconds / packs))

    def fixed_s(self) -> float:
        """The intercept of the Theil-Sen line; 0 until the steps determine it.

        That line ignores the steps that a pause, a chat or compiling has delayed.
        """
        if len(self._packs) < FITTED_STEPS_MIN:
            return 0.0
        tokens, seconds = np.array(self._packs).T
        usual_s, more_tokens = float(np.median(seconds)), tokens[:, None] - tokens
        if usual_s < TIMED_PACK_S_MIN or not (is_longer := more_tokens > 0).any():
            return 0.0
        slope = np.median((seconds[:, None] - seconds)[is_longer] / more_tokens[is_longer])
        rest = seconds - slope * tokens
        intercept = float(np.median(rest))
        deviation_s = _DEVIATIONS_PER_MAD * np.median(np.abs(rest - intercept))
        error_s = deviation_s * math.sqrt((1 + tokens.mean() ** 2 / tokens.var()) / len(tokens))
        if error_s > ERROR_SHARE_MAX * usual_s:
            return 0.0
        return min(usual_s, max(_LEAST_S, intercept))
