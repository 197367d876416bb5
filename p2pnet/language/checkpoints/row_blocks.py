"""Converts a matrix in blocks of rows, on all cores."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from p2pnet.hops.tensors import Array
from p2pnet.platforms.system import usable_cpus

_BLOCK_VALUES = 1 << 17  # converted at a time by a thread; they fit a CPU's cache
_BLOCKS_READ = 256  # at a time


def convert_rows(
    read: Callable[[slice], Array],
    shape: tuple[int, ...],
    convert: Callable[[Array], dict[str, Array]],
) -> dict[str, Array]:
    """The result of `convert` for a whole matrix, with little memory besides that result.

    Args:
        read: returns some rows of the matrix. Only the calling thread uses it.
        convert: must treat each row by itself. It should use numpy, which releases the GIL, and
            not torch, whose own threads spin between small operations.
    """
    rows, columns = shape
    step = max(1, _BLOCK_VALUES // columns)
    if rows <= step:
        return convert(read(slice(0, rows)))
    found = {
        name: np.empty((rows, *part.shape[1:]), part.dtype)
        for name, part in convert(read(slice(0, 1))).items()
    }

    def fill(first_row: int, block: Array) -> None:
        for name, part in convert(block).items():
            found[name][first_row : first_row + len(block)] = part

    with ThreadPoolExecutor(usable_cpus(), "convert") as pool:
        for begin in range(0, rows, step * _BLOCKS_READ):
            some = read(slice(begin, min(rows, begin + step * _BLOCKS_READ)))
            starts = range(0, len(some), step)
            tasks = [pool.submit(fill, begin + at, some[at : at + step]) for at in starts]
            for task in tasks:
                task.result()
    return found
