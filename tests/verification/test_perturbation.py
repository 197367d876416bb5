"""Honest hosts agree on an operator graph even if rounding decides a threshold within it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from composed_models import Function
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from virtual_time import InlineCompute

from p2pnet.from_torch.models import spec_of, states_of
from p2pnet.graph.attestations import output_name, sum_name
from p2pnet.graph.spec import load_spec
from p2pnet.hops.peers import Peers
from p2pnet.hops.tensors import encode, short_digest
from p2pnet.v1 import vnode_pb2
from p2pnet.verification import comparison
from p2pnet.verification.comparison import Task, do_recompute, input_names
from p2pnet.verification.comparison_shell import Comparison
from p2pnet.vnode.training.stage_runner import StageRunner

pytestmark = [pytest.mark.medium, pytest.mark.runs_on("virtual asyncio")]

WIDTH, SAMPLES = 8, 4
DECISIONS: dict[str, Callable[[Tensor], Tensor]] = {
    "relu": F.relu,
    "comparison": lambda x: x + (x > 0),
    "maximum": lambda x: x.max(1, keepdim=True).values + x.tanh(),
}


class OtherRounding(TorchDispatchMode):
    """Makes the first value of each product slightly larger."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func is torch.ops.aten.addmm.default:
            result[0, 0] += 1e-7
        return result


async def wrong_names(decision: str, factor: float = 1.0) -> list[str]:
    """Verifies a host that rounds differently, and multiplies its results by `factor`."""
    torch.manual_seed(0)
    shared, decide = nn.Linear(WIDTH, WIDTH), DECISIONS[decision]
    # For a sample of zeros, the first two values are at ReLU's threshold, and nearly the largest.
    shared.bias.data = torch.tensor([0, 5e-8] + [-1] * (WIDTH - 2))
    model = Function(lambda self, x: self.shared(decide(self.shared(x))), shared=shared)
    graph = load_spec(spec_of(model, name="n", loss="MSELoss", optimizer={"type": "SGD"}))
    vnode = graph.output
    runner, task = StageRunner(graph, (vnode,)), Task(1, vnode, (0,), SAMPLES)
    runner.do_make(vnode, states_of(model, graph)[vnode])
    given = {name: torch.randn(SAMPLES, WIDTH).numpy() for name in input_names(graph, task)}
    given[output_name(0, "x")][0] = 0
    with OtherRounding():  # type: ignore[no-untyped-call]
        made = do_recompute(runner, task, given)
    results = {**made.tensors, **{sum_name(vnode, 0, at): row for at, row in made.sums.items()}}
    tensors = given | {name: array * np.float32(factor) for name, array in results.items()}

    class Host:
        async def hop(self, host: str, request: Any, payload: None, *, timeout_s: float) -> Any:
            head, data = encode(tensors[request.name])
            return vnode_pb2.HopReply(tensor=head), data

    request = vnode_pb2.CompareRequest(
        step=1,
        parts=[vnode_pb2.ComparedPart(vnode=vnode, shards=[0])],
        stated={name: short_digest(array) for name, array in tensors.items()},
        answers=SAMPLES,
    )
    compute, parts = InlineCompute(), [(0, graph.gradient_values(vnode))]
    await compute.ensure_fingerprint()
    host = cast(Peers, Host())
    return await Comparison(
        request, runner, lambda _: parts, lambda _: None, compute, host, 60
    ).wrong()


@pytest.mark.parametrize("decision", DECISIONS)
async def test_other_decision_is_accepted(decision: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert await wrong_names(decision) == []
    monkeypatch.setattr(comparison, "TRIALS", 0)
    assert await wrong_names(decision)


async def test_what_no_decision_explains_keeps_its_tolerance() -> None:
    assert output_name(0, "shared") in await wrong_names("relu", 1.005)
