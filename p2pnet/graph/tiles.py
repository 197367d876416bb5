"""Splits the large operations of one pack into tiles, which several workers compute. Sans-I/O.

Tiles depend only on shapes, so the bits do not depend on who computes which. They differ from those
of whole operations, so a change of the formulas here raises `PROTOCOL_VERSION`.

Matrix products, attention and the output layer are split. Norms, activations and Gated DeltaNet's
recurrence stay on one worker.
"""

from __future__ import annotations

from itertools import pairwise

TILE_WORK_MIN = 1 << 24  # multiplications, about half a millisecond
_COLUMNS = 512  # each tile reads the other operand again, which costs about 2 % at this width
_ALIGNED = 32  # a group of quantized weights, and whole cache lines


def tile_count(columns: int) -> int:
    """The most tiles for a product with this many output columns; 1 or an even number."""
    return 1 if columns < _COLUMNS else 2 * max(1, columns // (2 * _COLUMNS))


def split(columns: int, work: int, count_max: int = 64) -> list[slice]:
    """The tiles of a product's output columns; `work` is the multiplications for each column."""
    count = max(1, min(tile_count(columns), count_max, columns * work // TILE_WORK_MIN & ~1))
    edges = [columns * tile // count // _ALIGNED * _ALIGNED for tile in range(count)]
    return [slice(*ends) for ends in pairwise([*edges, columns])]
