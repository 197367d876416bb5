"""A host runs only the listed operators, and checks a program's shapes and costs first."""

from __future__ import annotations

import json
from typing import Any

import pytest
import torch

from p2pnet.compute.layers.operator_graph import overload_of
from p2pnet.errors import MalformedError, SpecError
from p2pnet.graph.catalogue.operator_graphs import PROGRAM_STEPS_MAX
from p2pnet.graph.catalogue.operators import IN_PLACE, ITEM, OPERATORS
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.vnode.training.component_factory import make_component

X, FIRST = {"value": 0}, {"value": 1}


def graph_of(steps: list[Any], **program: Any) -> CompiledGraph:
    program = {"inputs": [{"shape": [4]}], "shape": [4], "result": len(steps)} | program
    config = {"program": json.dumps(program | {"steps": steps})}
    return load_spec({
        "name": "n",
        "inputs": {"x": {"shape": [4]}},
        "nodes": [{"id": "own", "type": "OperatorGraph", "config": config}],
        "loss": {"id": "loss", "type": "MSELoss"},
        "optimizer": {"type": "SGD"},
    })  # fmt: skip


def test_listed_operators_exist_and_change_no_argument() -> None:
    schemas = {name: overload_of(name)._schema for name in OPERATORS - {ITEM}}
    assert {name for name, schema in schemas.items() if schema.is_mutable} == IN_PLACE
    assert not [name for name in schemas if "empty" in name or "stride" in name or "file" in name]


@pytest.mark.parametrize(
    ("steps", "program", "words"),
    [
        ([["from_file.default", {"filename": "key"}]], {}, "an operator that this version knows"),
        ([["empty_like.default", {"self": X}]], {}, "an operator that this version knows"),
        ([["relu.default", {"self": FIRST}]], {}, "a whole number from 0 to 0"),
        ([["zeros_like.default", {"self": X, "device": "cuda"}]], {}, "without the arguments"),
        ([["to.dtype", {"self": X, "dtype": 13}]], {}, "a valid argument for dtype"),
        ([["zeros.default", {"size": [2**40]}]], {}, "a whole number from"),
        (
            [["relu.default", {"self": X}]] * (PROGRAM_STEPS_MAX + 1),
            {},
            "most .* steps",
        ),
        ([], {"tensors": [{"name": "_modules", "kind": "buffer"}]}, "a name of one word"),
        ([], {"updates": {"other": 0}}, "updates only its buffers"),
        ([], {"fixed_bytes": 2**50}, "too many parameters for any host"),
    ],
)
def test_compiler_refuses(steps: list[Any], program: dict[str, Any], words: str) -> None:
    with pytest.raises(SpecError, match=words):
        graph_of(steps, **program)


def added(*steps: Any) -> list[Any]:
    """Adds the sum of the last step's result to the input."""
    total = ["sum.default", {"self": {"value": len(steps)}}]
    return [*steps, total, ["add.Tensor", {"self": X, "other": {"value": len(steps) + 1}}]]


@pytest.mark.medium  # torch prepares its meta kernels
@pytest.mark.parametrize(
    ("steps", "words"),
    [
        (added(["ones.default", {"size": [2**20, 2**20]}]), "more memory than it declares"),
        (added(["expand.default", {"self": X, "size": [2**30, 3, 4]}]), "more memory than"),
        (
            added(
                ["ones.default", {"size": [256, 256]}],
                ["mm.default", {"self": FIRST, "mat2": FIRST}],
            ),
            "more work than it declares",
        ),
        (
            added(["ones.default", {"size": [2**30, 0]}], ["unbind.int", {"self": FIRST}]),
            "calls more than .* kernels",
        ),
        (
            added(
                ["to.dtype", {"self": X, "dtype": {"dtype": "int64"}}],
                ["floor_divide.default", {"self": FIRST, "other": FIRST}],
            ),
            "divides integers by a tensor",
        ),
        ([["t.default", {"self": X}]], r"a result is not torch.float32\[3, 4\]"),
        (
            added(
                ["to.dtype", {"self": X, "dtype": {"dtype": "int64"}}],
                ["embedding.default", {"weight": X, "indices": FIRST}],
            ),
            r"own \(OperatorGraph\) cannot take .*: index out of range",
        ),
    ],
)  # fmt: skip
def test_host_refuses(steps: list[Any], words: str) -> None:
    component = make_component(graph_of(steps), "own")
    with pytest.raises(MalformedError, match=words):
        component.infer([torch.full((3, 4), 9.0)])


@pytest.mark.medium
def test_noise_follows_the_seed_and_leaves_the_generator_alone() -> None:
    graph = graph_of([["normal_.default", {"self": X}]])
    component, x = make_component(graph, "own"), torch.zeros(3, 4)
    before = torch.get_rng_state()
    one, again, other = (component.forward(0, [x], draw=draw)[0] for draw in (1, 1, 2))
    assert torch.equal(one, again)
    assert not torch.equal(one, other)
    assert torch.equal(component.infer([x]), component.infer([x]))
    assert torch.equal(torch.get_rng_state(), before)
    assert not x.any()
