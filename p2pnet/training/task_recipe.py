"""The defaults for a task: a table whose replies are labels, numbers or fields. Sans-I/O.

Such a model must generalize to new rows, and need not chat. So its rows are trained as they are,
without rehearsal, with the usual warm-up and decay.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnet.base.keys import sha256

Array = NDArray[Any]

# The epochs for two sizes of table. Those of other sizes follow the power law through these.
SMALL_TASK_ROWS, SMALL_TASK_EPOCHS = 2_000, 4.0
LARGE_TASK_ROWS, LARGE_TASK_EPOCHS = 10_000, 2.0
TASK_EPOCHS_MAX = 16.0
TASK_BATCH_SIZE = 16
TASK_LR_FACTOR = 2.0  # of a new adapter's `usual_lr`
# A larger table gets `usual_lr`. On all of Banking77, the higher rate stalled the loss until it
# decayed, and the model ended worse than with a fifth of the rows.
HIGH_LR_ROWS_MAX = 6_000
# With fewer rows, a machine spends much of its step on the weights and the prompts' common start.
MACHINE_ROWS = 8
# On Banking77, eight machines learn almost as much from batches of 32 as one does from 16.
TASK_BATCH_SIZE_MAX, LARGE_BATCH_STEPS_MIN = 32, 240  # it was measured with so many steps

HELD_OUT_SHARE, HELD_OUT_ROWS_MAX = 0.05, 200
SMALL_TABLE_ROWS = 200  # it holds out none, since a score on so few would say nothing


def task_epochs(rows: int) -> float:
    """How often each row is trained. More rows never make a job shorter."""
    exponent = math.log(LARGE_TASK_EPOCHS / SMALL_TASK_EPOCHS, LARGE_TASK_ROWS / SMALL_TASK_ROWS)
    epochs = SMALL_TASK_EPOCHS * math.pow(rows / SMALL_TASK_ROWS, exponent)
    return min(TASK_EPOCHS_MAX, max(1.0, round(epochs, 9)))


def task_lr(usual: float, rows: int) -> float:
    """The learning rate of a new adapter, given its `usual_lr`."""
    return TASK_LR_FACTOR * usual if rows <= HIGH_LR_ROWS_MAX else usual


def task_batch_size(rows: int, wanted: int = TASK_BATCH_SIZE_MAX) -> int:
    """The batch size nearest to `wanted` that leaves a job on so many rows enough steps."""
    most = min(TASK_BATCH_SIZE_MAX, int(rows * task_epochs(rows) / LARGE_BATCH_STEPS_MIN))
    return max(TASK_BATCH_SIZE, min(wanted, most))


def held_out_rows(tables: Sequence[Iterable[tuple[Array, Array]]]) -> list[Array]:
    """For each table, a mask of the rows on which a release is scored instead of trained.

    They are those whose prompts have the lowest hashes. So equal prompts stay together, and a
    table that grows holds out no row that it has left for training before, unless it was small.
    """
    hashes = [np.array([_prompt_hash(*sample) for sample in table]) for table in tables]
    ordered, limit = np.sort(np.concatenate(hashes)), 0.0
    if len(ordered) > max(SMALL_TABLE_ROWS, HELD_OUT_ROWS_MAX):
        limit = min(HELD_OUT_SHARE, ordered[HELD_OUT_ROWS_MAX])
    return [each < limit for each in hashes]


def _prompt_hash(tokens: Array, mask: Array) -> float:
    digest = sha256(tokens[: mask.argmax()].astype("<u4").tobytes())
    return int.from_bytes(digest[:6]) / (1 << 48)
