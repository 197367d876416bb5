"""A spec's parameter groups are validated, stored, and counted in memory."""

from __future__ import annotations

from typing import Any

import pytest
from frozen_specs import spec

from p2pnet.errors import MalformedError, SpecError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import changed, from_json
from p2pnet.graph.parameter_groups import PARAMETER_GROUPS_MAX
from p2pnet.graph.spec import load_spec


def with_groups(*groups: Any) -> CompiledGraph:
    optimizer = {"type": "SGD", "lr": 0.1, "weight_decay": 0.5, "groups": list(groups)}
    return load_spec(spec({"a": True, "b": True}, optimizer=optimizer))


def test_groups_inherit_settings_and_are_stored() -> None:
    graph = with_groups({"params": ["a.bias"], "lr": 1}, {"params": ["b.bias"], "trainable": False})
    faster, frozen = graph.optimizer.groups
    assert faster.config == {**graph.optimizer.config, "lr": 1.0}
    assert not frozen.trainable
    assert from_json(graph.to_json()) == graph == changed(graph, graph)
    assert b"groups" not in with_groups().to_json()
    for false in (b'["c.bias"]', b"[[]]", b"[]", b"7"):
        with pytest.raises(MalformedError):
            from_json(graph.to_json().replace(b'["a.bias"]', false))


def test_memory_counts_a_groups_momentum() -> None:
    plain, heavy = with_groups(), with_groups({"params": ["a.weight"], "momentum": 0.9})
    assert heavy.node("a").state_bytes == plain.node("a").state_bytes * 3 // 2


@pytest.mark.parametrize(
    ("groups", "message"),
    [
        ([{"params": ["a.bais"]}], "unknown parameter 'a.bais': did you mean a.bias"),
        ([{"params": ["a.bias"]}] * 2, "a.bias is twice"),
        ([{"params": []}], "group 1 needs params"),
        ([{"lr": 1}], "has no params"),
        ([{"params": ["a.bias"], "betas": [0.9, 0.9]}], "unknown config key 'betas'"),
        ([{"params": ["a.bias"], "nesterov": True}], "group 1: nesterov=true needs a momentum"),
        ([{"params": ["a.bias"], "trainable": False, "lr": 1}], "frozen, so it takes no settings"),
        ([{"params": ["a.bias"]}] * (PARAMETER_GROUPS_MAX + 1), "at most 1024 groups"),
    ],
)
def test_invalid_groups_are_refused(groups: list[Any], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        with_groups(*groups)
