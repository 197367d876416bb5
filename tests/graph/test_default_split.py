"""New networks get micro-batches where that pays, and every batch keeps its gradient."""

from __future__ import annotations

from typing import Any

import pytest
from split_specs import tagger

from p2pnet.graph.colocation import is_same
from p2pnet.graph.compiler import from_json
from p2pnet.graph.memory import host_bytes
from p2pnet.graph.spec import load_spec


def test_a_large_network_is_split_without_a_new_key_or_more_memory() -> None:
    graph, plain = load_spec(tagger()), load_spec(tagger(micro_batches=1))
    assert graph == load_spec(tagger(micro_batches=8))
    assert from_json(graph.to_json()) == graph
    assert host_bytes(graph) <= host_bytes(plain)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"micro_batches": 1}, 1),
        ({"micro_batches": 3}, 3),
        ({"lanes": 2}, 2),
        ({"check": "auto"}, 1),
        ({"batch_max": 33}, 1),
        ({"batch_max": 8}, 4),
        ({"trainable": False}, 1),
        ({"rounds": {}}, 4),
    ],
)
def test_settings_of_the_spec_are_obeyed(settings: dict[str, Any], expected: int) -> None:
    assert load_spec(tagger(**settings)).micro_batches == expected


def test_a_small_network_is_not_split() -> None:
    assert load_spec("digits").micro_batches == 1


@pytest.mark.parametrize("parts", [1, 4])
def test_the_unchanged_spec_of_an_existing_network_is_recognized(parts: int) -> None:
    existing = load_spec(tagger(micro_batches=parts))
    assert is_same(existing, load_spec(tagger(), {"micro_batches": parts}))
