"""The order in which the gradient sums of data-parallel shards are added."""

from __future__ import annotations

import gc
import random
import weakref

import pytest

from p2pnet.errors import SpecError
from p2pnet.graph.data_parallel import Span, fold
from p2pnet.graph.settings import Settings

TREES = {
    1: "0",
    2: "(0+1)",
    3: "((0+1)+2)",
    4: "((0+1)+(2+3))",
    6: "(((0+1)+(2+3))+(4+5))",
    7: "(((0+1)+(2+3))+((4+5)+6))",
}


@pytest.mark.parametrize(("shards", "tree"), TREES.items())
def test_reduction_tree_is_independent_of_arrival_order(shards: int, tree: str) -> None:
    for seed in range(20):
        sums: dict[Span, str] = {}
        for shard in random.Random(seed).sample(range(shards), shards):
            sums[shard, shard + 1] = str(shard)
            fold(sums, shards, lambda left, right: f"({left}+{right})")
        assert sums == {(0, shards): tree}


def test_sum_without_its_sibling_is_not_merged() -> None:
    sums: dict[Span, int] = {(0, 1): 1, (2, 3): 4, (3, 4): 8, (5, 6): 32}
    fold(sums, 6, int.__add__)
    assert sums == {(0, 1): 1, (2, 4): 12, (5, 6): 32}


def test_shards_divide_the_micro_batches_evenly() -> None:
    Settings(micro_batches=8, lanes=4).check()
    with pytest.raises(SpecError, match="micro_batches=6 cannot be divided into lanes=4"):
        Settings(micro_batches=6, lanes=4).check()


@pytest.mark.parametrize("shards", [1, 4])
def test_merged_sums_are_freed_immediately(shards: int) -> None:
    """Without waiting for the garbage collector: each is as large as a layer's gradients."""

    class Sums(dict[Span, int]):
        """A dict that supports weak references."""

    sums = Sums({(shard, shard + 1): shard for shard in range(shards)})
    watched = weakref.ref(sums)
    gc.disable()
    try:
        fold(sums, shards, int.__add__)
        del sums
        assert watched() is None
    finally:
        gc.enable()
