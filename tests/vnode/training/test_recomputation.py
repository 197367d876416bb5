"""Recomputing activations never changes bits, and a host keeps only what its memory allows."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

import pytest
from packed_network import batch, packed_graph

from p2pnet.data.packing import pack, trained_tokens
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import changed, draft_of
from p2pnet.graph.packed_memory import activation_bytes
from p2pnet.hops.tensors import Array
from p2pnet.vnode.training.stage_runner import StageRunner

PLAIN = packed_graph()
# Groups of three nodes, which are recomputed together.
DRAFTS = [replace(draft_of(node), group=f"g{at // 3}") for at, node in enumerate(PLAIN.nodes[:-1])]
GRAPH = changed(PLAIN, PLAIN, nodes=[*DRAFTS, draft_of(PLAIN.nodes[-1])])
ONE_PACK = activation_bytes(GRAPH, GRAPH.vnodes())
STEP_OF_MANY_PACKS = 3


def runner_of(graph: CompiledGraph, vnodes: Sequence[str], spare_bytes: int) -> StageRunner:
    runner = StageRunner(graph, vnodes)
    runner.recomputation.spare_bytes = spare_bytes
    for vnode in vnodes:
        runner.do_make(vnode, None)
    return runner


def passes(runner: StageRunner) -> int:
    return sum(len(runner.component(vnode)._passes) for vnode in runner.vnodes)


def trained(spare_bytes: int, in_flight: int) -> tuple[dict[str, bytes], int]:
    """The states after a step whose packs go in waves, and how many segments were recomputed."""
    runner, (x, y) = runner_of(GRAPH, GRAPH.vnodes(), spare_bytes), batch(STEP_OF_MANY_PACKS)
    packs: list[dict[str, Array]] = pack(GRAPH, x[:12], y[:12])
    for first in range(0, len(packs), in_flight):
        wave = range(len(packs))[first : first + in_flight]
        for index in wave:
            inputs = [packs[index][edge.source] for edge in runner.stages[0].inputs]
            runner.do_forward(0, 1, index, inputs, trained_tokens(y[:12]), len(packs))
            assert runner.recomputation.held_bytes <= spare_bytes
        for index in wave:
            runner.do_backward(0, 1, index, ())
    assert runner.recomputation.held_bytes == passes(runner) == 0
    runner.do_apply(1, math.sqrt(math.fsum(runner.do_squared_norms(1))))
    return runner.do_save(1), runner.recomputation.recomputed


@pytest.mark.parametrize("in_flight", [1, 4])
@pytest.mark.medium
def test_more_memory_recomputes_less_with_the_same_bits(in_flight: int) -> None:
    results = [trained(int(ONE_PACK * share), in_flight) for share in (0, 0.5, 4)]
    assert [states for states, _ in results] == [trained(4 * ONE_PACK, 1)[0]] * 3
    none, half, plenty = (count for _, count in results)
    assert none > half > plenty == 0


def test_without_spare_memory_later_packs_keep_nothing_but_their_inputs() -> None:
    runner, (x, y) = runner_of(GRAPH, GRAPH.vnodes(), 0), batch(STEP_OF_MANY_PACKS)
    packs, kept = pack(GRAPH, x, y), []
    for index, arrays in enumerate(packs[:3]):
        inputs = [arrays[edge.source] for edge in runner.stages[0].inputs]
        runner.do_forward(0, 1, index, inputs, trained_tokens(y), len(packs))
        kept.append(passes(runner))
    assert kept == kept[:1] * 3
    assert kept[0] < len(GRAPH.nodes) // 2
    runner.do_restart([0], 1, {})
    assert passes(runner) == 0
    assert not runner.recomputation._packs
