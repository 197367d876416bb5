"""Tries a module on data of other dtypes and shapes than those that it was converted for.

Data is converted to the network's form, also long after `submit`, when the module is gone. That
is right if the module computes the same for both forms, or does not take the other one at all. So
the network records where neither holds, and such data is refused (`p2pnet.data.casts`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor

from p2pnet.from_torch.losses import Loss, neighbours
from p2pnet.from_torch.random_batches import Batch
from p2pnet.from_torch.reference import Reference
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import DATA_DTYPES, SMALL_DTYPES, TARGET, dtypes_text

_LARGEST = 127  # that all integer dtypes have


def limits_of_data(
    graph: CompiledGraph, loss: Loss, reference: Reference, batch: Batch
) -> dict[str, Any]:
    """The spec's `data_dtypes` and `exact_target`, if it needs them. The module takes `batch`."""
    # The catalogue's losses take each target in one form.
    tries_target = loss.function is not None and not graph.ignores_target
    limits: dict[str, Any] = {}
    dtypes = {}
    for name in [*graph.inputs, *([TARGET] if tries_target else [])]:
        own, trains = graph.taken_dtype(name), graph.trainable or name == TARGET
        others = _harmless_dtypes(reference, batch, name, trains)
        if own in SMALL_DTYPES or len(others) < len(DATA_DTYPES) - 1:
            dtypes[name] = [own, *others]
    if dtypes:
        limits["data_dtypes"] = dtypes_text(dtypes)
    if tries_target and _tells_shapes_apart(reference, batch, loss):
        limits["exact_target"] = True
    return limits


def _harmless_dtypes(reference: Reference, batch: Batch, name: str, trains: bool) -> list[str]:
    """The other dtypes that a tensor may be converted from."""
    own, tried = batch[name].dtype, list(_whole_numbers(batch[name]))

    @cache
    def activations(index: int, dtype: torch.dtype) -> list[Tensor] | None:
        return reference.activations({**batch, name: tried[index].to(dtype)}, trains=trains)

    def differs(index: int, dtype: torch.dtype) -> bool:
        if torch.bool in (own, dtype) and tried[index].max() > 1:
            return False  # such values are never converted
        found = activations(index, dtype)
        return found is not None and not _are_close(found, activations(index, own))

    others = {each: getattr(torch, each) for each in DATA_DTYPES if getattr(torch, each) != own}
    return [
        each
        for each, dtype in others.items()
        if not any(differs(index, dtype) for index in range(len(tried)))
    ]


def _whole_numbers(like: Tensor) -> Iterator[Tensor]:
    """Values as in a mask, large ones, and those that the module is known to take."""
    places = torch.arange(like.numel()).view(like.shape)
    yield (places % 3 > 0).long()
    yield _LARGEST - places * 7 % _LARGEST
    if not like.is_floating_point():
        yield like.long()


def _tells_shapes_apart(reference: Reference, batch: Batch, loss: Loss) -> bool:
    """Whether the loss gives a meaning of its own to a target with a length of 1 more or less."""
    target = batch[TARGET]
    for shape in neighbours(loss.target.shape):
        if shape not in loss.broadcast_shapes:
            reshaped = {**batch, TARGET: target.reshape(len(target), *shape)}
            found = reference.activations(reshaped, trains=True)
            if found and not _are_close(found, reference.activations(batch, trains=True)):
                return True
    return False


def _are_close(ones: Sequence[Tensor], others: Sequence[Tensor] | None) -> bool:
    if others is None or [each.shape for each in ones] != [each.shape for each in others]:
        return False
    wide = torch.complex128  # which holds the values of all dtypes
    return all(
        torch.allclose(one.to(wide), other.to(wide), rtol=1e-5, atol=1e-7, equal_nan=True)
        for one, other in zip(ones, others, strict=True)
    )
