"""Specs of small networks in which some layers are frozen."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import nn

from p2pnet.client.from_torch.models import spec_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec

ADAM = {"type": "Adam", "lr": 0.01}


def graph_of(model: nn.Module, **settings: Any) -> CompiledGraph:
    given = {"name": "small", "loss": "CrossEntropyLoss", "optimizer": ADAM, "cut_every": 3}
    return load_spec(spec_of(model, **{**given, **settings}))


def spec(nodes: Mapping[str, bool], **more: Any) -> dict[str, Any]:
    layer = {"type": "Linear", "config": {"in_features": 32, "out_features": 32}}
    return {
        "name": "small", "inputs": {"x": {"shape": [32]}}, "optimizer": {"type": "SGD"},
        "nodes": [{"id": id, "trainable": trained, **layer} for id, trained in nodes.items()],
        "loss": {"id": "loss", "type": "MSELoss"}, **more,
    }  # fmt: skip
