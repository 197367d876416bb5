"""Warns that a slice of data that is sorted by label is no fair sample of it."""

from __future__ import annotations

import logging
import zlib

import numpy as np

from p2pnet.data.columns import Array
from p2pnet.data.token_samples import TokenSamples

log = logging.getLogger(__name__)

_REPLIES_READ_MAX = 50_000
_RUN_ROWS_MIN = 5  # on average; a few wordings of one question often follow each other
_RUNS_PER_LABEL_MAX = 1.25  # rows may have been added at the end


def warn_if_sorted(name: object, labels: Array, rows: slice) -> None:
    """Logs a warning if `rows` selects only some of these labels, and they are sorted."""
    if labels.ndim != 1 or len(labels[rows]) in (0, len(labels)):
        return
    runs, distinct = 1 + np.count_nonzero(labels[1:] != labels[:-1]), len(np.unique(labels))
    if 1 < runs <= min(_RUNS_PER_LABEL_MAX * distinct, len(labels) / _RUN_ROWS_MIN):
        log.warning(
            "%s is sorted by label, so this slice, with %d of its %d labels, is no fair sample: "
            "shuffle its rows first", name, len(np.unique(labels[rows])), distinct,
        )  # fmt: skip


def warn_if_sorted_by_reply(name: str, samples: TokenSamples, rows: slice) -> None:
    """`warn_if_sorted` for a language model, whose labels are the tokens that it learns."""
    start, stop, _ = rows.indices(len(samples))
    if stop - start < len(samples):
        step = -(-len(samples) // _REPLIES_READ_MAX)
        replies = [zlib.crc32(each.tokens[each.mask].tobytes()) for each in samples[::step]]
        warn_if_sorted(name, np.array(replies), slice(start // step, -(-stop // step)))
