"""The order in which the sums of lanes are added."""

from __future__ import annotations

import gc
import random
import weakref

import pytest

from p2pnet.errors import SpecError
from p2pnet.graph.data_parallel import Span, fold
from p2pnet.graph.draft import Settings

TREES = {
    1: "0",
    2: "(0+1)",
    3: "((0+1)+2)",
    4: "((0+1)+(2+3))",
    6: "(((0+1)+(2+3))+(4+5))",
    7: "(((0+1)+(2+3))+((4+5)+6))",
}


@pytest.mark.parametrize(("shards", "tree"), TREES.items())
def test_the_tree_is_the_same_in_whatever_order_lanes_arrive(shards: int, tree: str) -> None:
    for seed in range(20):
        sums: dict[Span, str] = {}
        for shard in random.Random(seed).sample(range(shards), shards):
            sums[shard, shard + 1] = str(shard)
            fold(sums, shards, lambda left, right: f"({left}+{right})")
        assert sums == {(0, shards): tree}


def test_what_has_no_neighbour_yet_stays_apart() -> None:
    sums: dict[Span, int] = {(0, 1): 1, (2, 3): 4, (3, 4): 8, (5, 6): 32}
    fold(sums, 6, int.__add__)
    assert sums == {(0, 1): 1, (2, 4): 12, (5, 6): 32}


def test_lanes_divide_the_micro_batches_evenly() -> None:
    Settings(micro_batches=8, lanes=4).check()
    with pytest.raises(SpecError, match="micro_batches=6 cannot be divided into lanes=4"):
        Settings(micro_batches=6, lanes=4).check()


@pytest.mark.parametrize("shards", [1, 4])
def test_what_was_added_up_is_freed_at_once(shards: int) -> None:
    """Not by the garbage collector: it is as large as a layer's gradients."""

    class Sums(dict[Span, int]):
        """One that can be watched."""

    sums = Sums({(shard, shard + 1): shard for shard in range(shards)})
    watched = weakref.ref(sums)
    gc.disable()
    try:
        fold(sums, shards, int.__add__)
        del sums
        assert watched() is None
    finally:
        gc.enable()
