"""Runs a batch of inference requests, in a compute worker.

Requests are concatenated along dimension 0 and the outputs are split again. That can change the
last bits (a matrix product with more rows may sum in another order), so it is done only for
inference, never for training.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from p2pnet.errors import MalformedError
from p2pnet.graph.stages import Stage
from p2pnet.hops.refusals import BAD_REQUEST, FAILED
from p2pnet.hops.tensors import Array
from p2pnet.v1.common_pb2 import RefusalCode
from p2pnet.vnode.inference.batching import BatchItem


@dataclass(frozen=True, slots=True)
class Failure:
    """Why a request failed. Its caller gets a refusal with this `code`."""

    reason: str
    code: RefusalCode = FAILED


Result = dict[str, Array] | Failure  # outputs by node
# The signature of `InferenceRunner.do_infer`.
Infer = Callable[[Sequence[str], Mapping[tuple[str, int], Array], Sequence[str]], list[Array]]


def run_batch(
    infer: Infer, stage: Stage, wanted: Sequence[str], parts: Sequence[BatchItem]
) -> list[Result]:
    """Runs a stage on a batch; returns each request's outputs of the nodes in `wanted`.

    Raises:
        ResourceError: not enough memory.
    """
    try:
        return run_concatenated(infer, stage, wanted, parts)
    except MalformedError:  # retry one by one, so that only the invalid request fails
        return [run_concatenated(infer, stage, wanted, (part,))[0] for part in parts]


def run_concatenated(
    infer: Infer, stage: Stage, wanted: Sequence[str], parts: Sequence[BatchItem]
) -> list[Result]:
    """Like `run_batch`, but raises MalformedError if one of several requests is invalid."""
    inputs = {
        (edge.node, edge.slot): do_join([part.tensors[place] for part in parts])
        for place, edge in enumerate(stage.inputs)
    }
    try:
        found = infer(stage.nodes, inputs, wanted)
    except MalformedError as error:
        if len(parts) > 1:
            raise
        return [Failure(str(error), BAD_REQUEST)]
    bounds = pairwise(accumulate((part.samples for part in parts), initial=0))
    outputs = dict(zip(wanted, found, strict=True))
    return [{node: out[start:end] for node, out in outputs.items()} for start, end in bounds]


def do_join(arrays: Sequence[Any]) -> Array:
    """Concatenates the samples of several requests."""
    joined: Array = arrays[0] if len(arrays) == 1 else np.concatenate(arrays)
    return joined
