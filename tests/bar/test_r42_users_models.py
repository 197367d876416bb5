"""R42: a user's model trains as in torch, or is refused with the cause.

A seed composes a module, a loss and an optimizer. Half of the seeds add something that hosts cannot
do. The others must be accepted, and after eight steps on two hosts have the weights and outputs of
plain torch. The short form has 14 seeds, which cover every part; as written, there are 240.

The data's dtype, shape and batch sizes are drawn independently of the model, which is submitted
without an example. If its data is refused, the advice to submit it with one must work.

Hosts also get operator graphs with an unlisted operator or false shapes, from an orchestrator that
checks nothing.
"""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from composed_models import LOSSES, WIDTH, Composed, batches_of
from memory_client import InMemory, MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from scale import SCALE
from small_network import SMALL, train
from torch.utils._python_dispatch import TorchDispatchMode

from p2pnet.client import submission
from p2pnet.compute.layers.operator_graph import OperatorGraph
from p2pnet.errors import P2PNetError, SpecError, UsageError
from p2pnet.from_torch import check, conversion
from p2pnet.from_torch.random_batches import SameNoise
from p2pnet.graph.spec import load_spec
from p2pnet.orchestrator import orchestrator_shell

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 8


async def run_seed(tmp_path: Path, seed: int) -> None:
    model = Composed(seed)
    loss, optimizer = LOSSES[model.loss_name], model.new_optimizer()
    batches = batches_of(seed, STEPS)
    options: dict[str, Any] = {"loss": loss, "optimizer": optimizer, "hosts_min": 2}
    async with MemorySwarm(tmp_path, "ab") as swarm, InMemory(swarm, tmp_path) as client:
        try:
            net = await client.submit(model, input_shape=(WIDTH,), **options)
        except SpecError as error:
            if model.cause and re.search(model.cause, str(error)):
                return
            raise
        with SameNoise(seed):
            try:
                await net.train(batches, epochs=1)
            except UsageError as error:
                if "example=" not in str(error):
                    raise
                net = await client.submit(model, name="again", example=batches[0], **options)
                await net.train(batches, epochs=1)
            for x, y in batches:
                optimizer.zero_grad()
                loss(model(x), y).backward()  # type: ignore[no-untyped-call]
                optimizer.step()
        weights, output = await net.state_dict(), await net(batches[0][0])
    differs = f"differs from torch: {model.extra_repr()}"
    for found, wanted in ((weights, model.state_dict()), (output, model.eval()(batches[0][0]))):
        torch.testing.assert_close(found, wanted, rtol=1e-4, atol=1e-5, msg=differs)
    assert not model.cause


@pytest.mark.parametrize("seed", range(240 if SCALE.as_written else 14))
async def test_r42_trains_as_in_torch_or_is_refused(tmp_path: Path, seed: int) -> None:
    await run_seed(tmp_path, seed)


class Allocations(TorchDispatchMode):
    """Records the most values in any tensor that has memory."""

    most = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor) and result.is_cpu:
            self.most = max(self.most, result.numel())
        return result


X, LARGE = {"value": 0}, 1 << 20
# Programs that declare [6] to [3]: their steps, and the words of their refusal.
FORGED: dict[str, tuple[list[Any], str]] = {
    "unlisted operator": ([["from_file.default", {"filename": "x"}]], "operator that this version"),
    "false output": ([["repeat.default", {"self": X, "repeats": [1, 2]}]], "as it declares"),
    "false memory": (
        [
            ["repeat.default", {"self": X, "repeats": [1, LARGE]}],
            ["slice.Tensor", {"self": {"value": 1}, "dim": 1, "start": 0, "end": 3}],
        ],
        "more memory than it declares",
    ),
}


async def run_forged(tmp_path: Path, kind: str) -> None:
    def program(steps: list[Any]) -> str:
        declared = {"inputs": [{"shape": [6]}], "shape": [3], "result": len(steps)}
        return json.dumps({**declared, "steps": steps})

    steps, words = FORGED[kind]
    honest = program([["slice.Tensor", {"self": X, "dim": 1, "start": 0, "end": 3}]])
    nodes = [
        {"id": "fc", "type": "Linear", "config": {"in_features": 6, "out_features": 6}},
        {"id": "own", "type": "OperatorGraph", "config": {"program": honest}},
    ]
    graph = load_spec(SMALL | {"nodes": nodes})
    forged = replace(graph.node("own"), config={"program": program(steps)})
    graph = replace(graph, nodes=(graph.node("fc"), forged))
    refusal, allocations = "", Allocations()  # type: ignore[no-untyped-call]
    with mock.patch.object(orchestrator_shell, "from_json", return_value=graph), allocations:
        async with MemorySwarm(tmp_path, "ab") as swarm:
            session = MemorySession(swarm)
            try:
                network = await submission.submit(session, graph, keypair_of("owner"), {})
                await train(session, network, 1)
            except P2PNetError as error:
                refusal = str(error)
    assert allocations.most < LARGE, "it was allocated"
    assert words in refusal


@pytest.mark.parametrize("kind", FORGED)
async def test_r42_hosts_refuse_forged_graphs(tmp_path: Path, kind: str) -> None:
    await run_forged(tmp_path, kind)


async def test_mutant_that_believes_declared_shapes(tmp_path: Path) -> None:
    with (
        mock.patch.object(OperatorGraph, "_check"),
        pytest.raises(AssertionError, match="it was allocated"),
    ):
        await run_forged(tmp_path, "false memory")


async def test_mutant_that_believes_the_conversion(tmp_path: Path) -> None:
    with (
        mock.patch.object(conversion, "check_conversion", return_value={}),
        pytest.raises(AssertionError, match="differs from torch"),
    ):
        await run_seed(tmp_path, 1)


async def test_mutant_that_converts_any_dtype(tmp_path: Path) -> None:
    with (
        mock.patch.object(check, "limits_of_data", return_value={}),
        pytest.raises(AssertionError, match="differs from torch"),
    ):
        await run_seed(tmp_path, 16)
