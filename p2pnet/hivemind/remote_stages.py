"""Stages that experts of another system (hivemind) compute, through a gateway.

To the network they are VNodes like any others: their results are checked like a component's, and if
they fail, the step fails. An expert's weights stay on its server, which keeps nothing between the
forward and backward pass. So the input is kept here and sent again. Backward calls of a stage run
one by one, in the order of micro-batches, since each may change the expert's weights.
"""

from __future__ import annotations

import asyncio
import operator
from collections.abc import Sequence
from functools import reduce

import numpy as np

from p2pnet.base.backoff import Backoff
from p2pnet.errors import MalformedError, RefusedError, ResourceError, UnreachableError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.stages import Stage
from p2pnet.hops.refusals import BAD_REQUEST
from p2pnet.hops.tensors import LOSSY, Array, through
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.extensions import Gateways, RemoteLayers
from p2pnet.vnode.inference.batch_runner import Failure, Result, do_join
from p2pnet.vnode.inference.batching import BatchItem

# How long a call is retried: less than an orchestrator waits for a step (its STALL_S), so that it
# learns why the step failed.
EXPERT_PATIENCE_S = 8.0
EXPERT_RETRY_S = 0.1  # before the second try; doubles up to EXPERT_RETRY_MAX_S
EXPERT_RETRY_MAX_S = 1.0


class RemoteStages(RemoteLayers):
    """A network's stages on this host that experts compute. Lives on the gRPC thread."""

    def __init__(
        self,
        graph: CompiledGraph,
        stages: Sequence[Stage],
        compute: ComputePool,
        gateways: Gateways,
    ) -> None:
        self._graph = graph
        self._stages = tuple(stages)
        self._compute = compute
        self._neighbours = gateways
        self._inputs: dict[tuple[int, int, int], Array] = {}  # waiting for their backward pass
        order = (*graph.nodes, graph.loss)
        self._position = {node.id: position for position, node in enumerate(order)}

    async def forward(
        self, stage: int, step: int, micro_batch: int, inputs: Sequence[Array]
    ) -> tuple[Array, ...]:
        """The outputs of a stage, one per output edge; keeps the input for the backward pass.

        Raises:
            MalformedError: the expert does not support the input, or there is NaN or infinity.
            RefusedError, UnreachableError, ResourceError: all tries failed.
        """
        shape = self._stages[stage]
        output = await self._forward(shape, inputs[0], f" in step {step}")
        if shape.learns:
            self._inputs[stage, step, micro_batch] = inputs[0]
        return (output,) * len(shape.outputs)

    async def backward(
        self, stage: int, step: int, micro_batch: int, gradients: Sequence[Array | None]
    ) -> tuple[Array, ...]:
        """The gradient of a stage's input, if that wants one; the expert is called in any case.

        `gradients`: as for `StageRunner.do_backward`. Raises the same errors as `forward`.
        """
        shape = self._stages[stage]
        node, source = self._graph.node(shape.nodes[0]), shape.inputs[0].source
        given = self._inputs.pop((stage, step, micro_batch))
        # Sum the gradients in the order of a local backward pass: the last consumer first.
        edges = shape.gradients_wanted
        keys = [(-self._position[edge.consumer], edge.slot) for edge in edges]
        order = sorted(range(len(edges)), key=lambda place: keys[place])
        in_order = [grad for place in order if (grad := gradients[place]) is not None]
        total = await self._compute.run(do_sum, in_order, f"the gradient of {node.id}")
        found = await self._ask(shape, (given, total), given.shape, backward=True)
        what = f"the gradient of {node.id} in step {step}"
        seen = await self._compute.run(do_round_trip, found, self._graph.codec_of(source), what)
        return (seen,) * len(shape.gradients_out)

    async def infer(self, stage: Stage, parts: Sequence[BatchItem]) -> list[Result]:
        """Runs a batch of requests in one call; raises the same errors as `forward`."""
        node = stage.nodes[0]
        if parts[0].session:
            why = f"{node} is a remote expert, which does not support sequences in parts"
            return [Failure(why, BAD_REQUEST)] * len(parts)
        given = [part.tensors[0] for part in parts]
        try:
            output = await self._forward(stage, await self._compute.run(do_join, given), "")
        except MalformedError as error:
            if len(parts) == 1:
                return [Failure(str(error), BAD_REQUEST)]
            return [(await self.infer(stage, (part,)))[0] for part in parts]
        ends = np.cumsum([part.samples for part in parts])
        return [{node: one} for one in np.split(output, ends[:-1])]

    async def _forward(self, stage: Stage, given: Array, where: str) -> Array:
        node = self._graph.node(stage.nodes[0])
        await self._compute.run(do_check, given, f"the input of {node.id}{where}")
        shape = (len(given), *node.output.shape)
        found = await self._ask(stage, (given,), shape, backward=False)
        codec = self._graph.codec_of(node.id)
        return await self._compute.run(do_round_trip, found, codec, f"{node.id}{where}")

    async def _ask(
        self, stage: Stage, tensors: Sequence[Array], shape: tuple[int, ...], *, backward: bool
    ) -> Array:
        """Calls an expert, with retries for EXPERT_PATIENCE_S; returns one tensor of that shape."""
        loop = asyncio.get_running_loop()
        until = loop.time() + EXPERT_PATIENCE_S
        backoff = Backoff(EXPERT_RETRY_S, EXPERT_RETRY_MAX_S)
        kind, expert = stage.elsewhere, str(self._graph.node(stage.nodes[0]).config["uid"])
        while True:
            try:
                found = await self._neighbours.call(
                    kind, expert, tensors, backward=backward, timeout_s=until - loop.time()
                )
                return _one(found, shape)
            except (RefusedError, UnreachableError, ResourceError) as error:
                wait_s = backoff.failed()
                if loop.time() + wait_s >= until:
                    text = f"the {kind} expert {expert} cannot be used: {error}"
                    raise type(error)(text) from error
            await asyncio.sleep(wait_s)


def _one(found: Sequence[Array], shape: tuple[int, ...]) -> Array:
    if len(found) != 1 or found[0].shape != shape or found[0].dtype != np.float32:
        given = " and ".join(f"{one.dtype.name}{list(one.shape)}" for one in found[:4])
        raise RefusedError(f"it returned {given or 'nothing'} instead of float32{list(shape)}")
    return found[0]


# In a compute worker


def do_check(array: Array, what: str) -> None:
    """Raises MalformedError if there is NaN or infinity."""
    if not np.isfinite(array).all():
        raise MalformedError(f"{what} has NaN or infinity")


def do_round_trip(array: Array, codec: str, what: str) -> Array:
    """The array after a round trip through its codec. Raises MalformedError like `do_check`."""
    do_check(array, what)
    if codec not in LOSSY:
        return array
    try:
        return through(array, codec)
    except UsageError as error:
        raise MalformedError(f"{what}: {error}") from None


def do_sum(arrays: Sequence[Array], what: str) -> Array:
    """The sum, in this order; raises MalformedError like `do_check`."""
    total = reduce(operator.add, arrays)
    do_check(total, what)
    return total
