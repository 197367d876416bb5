"""Refuses data whose conversion to a network's dtype would change a value, or its meaning."""

from __future__ import annotations

import numpy as np

from p2pnet.data.columns import Array
from p2pnet.data.disk_arrays import slices
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import DTYPE, TARGET, data_dtype

WITH_EXAMPLE = "submit the torch model again with example=(x, y), a batch of this data"
_EXACT_MAX = 1 << 24  # float32 has all whole numbers up to this one


def check_cast(graph: CompiledGraph, name: str, array: Array) -> None:
    """Raises UsageError unless the data for an input or the target may take the network's dtype.

    Floats, and the targets of a regression, are measurements, which may be rounded to float32.
    """
    wanted = graph.taken_dtype(name)
    if array.dtype == wanted or array.dtype.kind not in "fiub" or not (array.ndim and array.size):
        return
    given, accepted = data_dtype(array.dtype.name), graph.dtypes_of(name)
    if accepted and given not in accepted:
        raise UsageError(
            f"{name} is {array.dtype.name}, which the module of {graph.name} treats otherwise than "
            f"the {wanted} that it was converted for: give {wanted}, or {WITH_EXAMPLE}"
        )
    is_measurement = wanted == DTYPE and (given == DTYPE or name == TARGET)
    if is_measurement or np.can_cast(array.dtype, wanted):
        return
    for _, part in slices(array):
        if wanted == DTYPE:
            _check_not_rounded(name, part)
        else:
            _check_range(name, part, wanted)


def _check_not_rounded(name: str, integers: Array) -> None:
    rounded = integers[integers.astype(np.float32) != integers.astype(np.float64)]
    if rounded.size:
        raise UsageError(
            f"{name} has {rounded[0]}, which {DTYPE} would round: convert measurements to floats "
            f"yourself, and for ids {WITH_EXAMPLE}"
        )


def _check_range(name: str, values: Array, dtype: str) -> None:
    low, high = (0, 1) if dtype == "bool" else (np.iinfo(dtype).min, np.iinfo(dtype).max)
    for value in (values.min().item(), values.max().item()):
        if isinstance(value, float) and abs(value) > _EXACT_MAX:
            raise UsageError(
                f"{name} has {value:.0f} as a float, which may be rounded: give it as integers, in "
                "an array or a .npz file"
            )
        if not low <= value <= high:
            raise UsageError(
                f"{name} has {value}, but the network takes {dtype}, {low} to {high}: correct the "
                f"data, or {WITH_EXAMPLE}"
            )
