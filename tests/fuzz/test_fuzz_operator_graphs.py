"""A mutated operator graph is refused with a documented error, or computes what it declares."""

from __future__ import annotations

import copy
import json
from contextlib import suppress
from random import Random
from typing import Any

import pytest
import torch
from own_code import VAE, FocalLoss, classifier, evidence_loss
from scale import Scale
from torch import nn

from p2pnet.compute.layers.operator_graph import overload_of
from p2pnet.errors import MalformedError, SpecError
from p2pnet.from_torch.models import spec_of
from p2pnet.graph.catalogue.operator_graphs import VALUE_DTYPES
from p2pnet.graph.catalogue.operators import ITEM, OPERATORS
from p2pnet.graph.compiler import from_json
from p2pnet.graph.spec import load_spec
from p2pnet.vnode.training.component_factory import make_component

pytestmark = [pytest.mark.more, pytest.mark.filterwarnings("ignore")]  # torch's, on odd arguments

NUMBERS = (0, 1, 1, 2, 3, -1, -2, 7, 2**31 - 1, -(2**31))
ODD: tuple[Any, ...] = (
    *NUMBERS, 2**63, 0.5, 1e300, True, None, "", "mean", [], [[]], {}, {"value": 0}, {"value": 99},
    {"batch": [3, -9]}, {"float": "nan"}, {"dtype": "bool"}, {"training": 1, "eval": [0]},
)  # fmt: skip


def mutate(program: dict[str, Any], rng: Random) -> None:
    """Replaces or deletes one value anywhere."""
    container: Any = program
    while True:
        key = rng.choice(list(container) if isinstance(container, dict) else range(len(container)))
        if not (isinstance(container[key], dict | list) and container[key] and rng.random() < 0.85):
            break
        container = container[key]
    if rng.random() < 0.2:
        del container[key]
    else:
        container[key] = copy.deepcopy(rng.choice(ODD))


def runs(spec: dict[str, Any], vnode: str) -> bool:
    """Whether a host accepts a node, and computes its forward and backward pass."""
    with suppress(SpecError, MalformedError):
        graph = from_json(load_spec(spec).to_json())
        node, component = graph.node(vnode), make_component(graph, vnode)
        given = [graph.tensor(ref) for ref in node.inputs]
        inputs = [(2 * torch.rand(3, *x.shape)).to(getattr(torch, x.dtype)) for x in given]
        output, _ = component.forward(0, inputs)
        assert output.shape == (() if component.is_loss else (3, *node.output.shape))
        component.backward(0, [] if component.is_loss else [torch.ones_like(output)])
        return True
    return False


def test_mutated_programs(scale: Scale) -> None:
    options: dict[str, Any] = {"name": "n", "optimizer": {"type": "SGD"}}
    specs = [
        spec_of(VAE(), loss=evidence_loss, **options),
        spec_of(nn.Sequential(classifier(), nn.Linear(3, 3)), loss=FocalLoss(), **options),
    ]
    rng, outcomes = Random(0), set()
    for _ in range(20_000 if scale.as_written else 600):
        spec = copy.deepcopy(rng.choice(specs))
        node = rng.choice([n for n in (*spec["nodes"], spec["loss"]) if "program" in n["config"]])
        mutate(program := json.loads(node["config"]["program"]), rng)
        text = json.dumps(program)
        node["config"]["program"] = (
            text[: rng.randrange(len(text))] if rng.random() < 0.02 else text
        )
        outcomes.add(runs(spec, node["id"]))
    assert outcomes == {True, False}


def argument(kind: str, rng: Random) -> Any:
    """A random argument for a type in an operator's schema."""
    if kind.startswith("Optional["):
        return None if rng.random() < 0.4 else argument(kind[9:-1], rng)
    if kind.startswith("List["):
        return [argument(kind[5:-1], rng) for _ in range(rng.choice((0, 1, 1, 2, 2, 3)))]
    choices: dict[str, tuple[Any, ...]] = {
        "Tensor": tuple({"value": number} for number in (0, 0, 0, 1, 1, 2, 3, 4, 5)),
        "bool": (True, False),
        "float": (0.0, 0.5, -1.0, 1e30),
        "str": ("reflect", "same", "none", "floor", "sum", "ab,cb->ac"),
    }
    return rng.choice(choices.get(kind, NUMBERS))


def test_every_operator_with_random_arguments(scale: Scale) -> None:
    rng, accepted = Random(0), set()
    operands = [
        ["reshape.default", {"self": {"value": 0}, "shape": [3, 2, 2, 2]}],
        ["reshape.default", {"self": {"value": 0}, "shape": [3, 2, 4]}],
        ["select.int", {"self": {"value": 0}, "dim": 1, "index": 0}],
        ["mul.Tensor", {"self": {"value": 3}, "other": 1e9}],
    ]
    for operator in sorted(OPERATORS - {ITEM}) * (200 if scale.as_written else 3):
        arguments = {
            each.name: argument(str(each.type), rng)
            for each in overload_of(operator)._schema.arguments
            if not each.kwarg_only and not (each.has_default_value() and rng.random() < 0.6)
        }
        dtype = {"dtype": rng.choice((*VALUE_DTYPES, *["int64"] * 12))}
        steps = [
            *operands,
            ["to.dtype", {"self": {"value": rng.randrange(5)}, "dtype": dtype}],
            [operator, arguments],
            ["sum.default", {"self": {"value": 6}}],
            ["add.Tensor", {"self": {"value": 0}, "other": {"value": 7}}],
        ]
        program = {"inputs": [{"shape": [8]}], "steps": steps, "result": 8, "shape": [8]}
        spec = {
            "name": "n",
            "inputs": {"x": {"shape": [8]}},
            "nodes": [
                {"id": "own", "type": "OperatorGraph", "config": {"program": json.dumps(program)}}
            ],
            "loss": {"id": "loss", "type": "MSELoss"},
            "optimizer": {"type": "SGD"},
        }
        if runs(spec, "own"):
            accepted.add(operator)
    assert len(accepted) > len(OPERATORS) / 3
