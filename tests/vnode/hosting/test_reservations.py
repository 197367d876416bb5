"""The reservation table: what fits, what is evicted, and what a node advertises."""

from __future__ import annotations

import random
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from p2pnet.graph.memory import KERNEL_BYTES
from p2pnet.vnode.hosting.loading import reserve_kernels
from p2pnet.vnode.hosting.reservations import Reservations, Use, Weights


def test_reservation_is_resized_then_released() -> None:
    memory = Reservations(100)
    assert memory.reserve(Use.HOSTED, "a", 60)
    assert not memory.reserve(Use.HOSTED, "b", 41)
    assert not memory.reserve(Use.HOSTED, "a", 101)
    assert memory.used_bytes == 60
    assert memory.reserve(Use.HOSTED, "a", 100)
    memory.release(Use.HOSTED, "a")
    assert (memory.used_bytes, memory.pinned_bytes) == (0, 0)


def test_lowest_priority_and_newest_are_evicted_first() -> None:
    memory, evicted = Reservations(100), list[str]()
    for use, name in (
        (Use.KV_CACHES, "caches"), (Use.SERVED, "old"), (Use.SERVED, "new"), (Use.ROUNDS, "rounds")
    ):  # fmt: skip
        assert memory.reserve(use, name, 25, partial(evicted.append, name))
    assert memory.room_bytes(Use.SERVED, "third") == 25, "equal priorities do not evict each other"
    assert memory.reserve(Use.HOSTED, "vnodes", 50)
    assert evicted == ["caches", "new"]
    assert memory.pinned_bytes == 50


def test_kernels_are_never_evicted() -> None:
    memory = Reservations(100)
    assert memory.reserve(Use.KERNELS, "", 30)
    assert memory.room_bytes(Use.HOSTED, "a") == 70


@pytest.mark.parametrize("fits", [False, True])
def test_kernels_do_not_evict_the_rounds_that_ask_for_them(fits: bool) -> None:
    graph = SimpleNamespace(name="a", rounds=30, weights="float32", is_frozen_sequence_model=True)
    net: Any = SimpleNamespace(graph=graph, term=1)
    memory = Reservations(KERNEL_BYTES + 99 + fits)
    assert memory.reserve(Use.ROUNDS, "a", 100, pytest.fail)
    assert reserve_kernels(memory, "cpu", net) == fits


def test_diloco_shares_the_memory_of_the_hosted_vnodes() -> None:
    memory = Reservations(100)
    assert memory.reserve(Use.HOSTED, "a", 80)
    assert not memory.reserve(Use.ROUNDS, "b", 80, pytest.fail)
    assert memory.reserve(Use.ROUNDS, "a", 80, pytest.fail)
    assert memory.reserve(Use.HOSTED, "b", 20)
    assert memory.used_bytes == 100


def test_advertised_free_memory_is_granted_to_vnodes() -> None:
    memory, rng = Reservations(1000), random.Random(0)
    for _ in range(3000):
        use, name = rng.choice(list(Use)), rng.choice("abc")
        if rng.random() < 0.3:
            memory.release(use, name)
        elif use is Use.HOSTED:
            size_bytes = rng.randrange(600)
            free_bytes = 1000 - memory.pinned_bytes + memory.size_bytes(use, name)
            assert memory.reserve(use, name, size_bytes) == (size_bytes <= free_bytes)
        else:
            evict = None if use is Use.KERNELS else lambda: None
            memory.reserve(use, name, rng.randrange(400), evict)
        memory.check()


def test_shared_weights_count_once_and_until_their_last_user_is_gone() -> None:
    memory, weights, evicted = Reservations(100), Weights({b"key": 60}), []
    assert memory.reserve(Use.HOSTED, "base", 70, weights=weights)
    assert not memory.reserve(Use.HOSTED, "other", 80, weights=Weights({b"other key": 60}))
    assert memory.room_bytes(Use.HOSTED, "adapter", weights) == 90
    assert memory.reserve(Use.HOSTED, "adapter", 80, weights=weights)
    assert memory.reserve(Use.ROUNDS, "adapter", 85, lambda: evicted.append(1), weights)
    assert (memory.pinned_bytes, memory.used_bytes) == (90, 95)
    memory.release(Use.HOSTED, "base")
    memory.release(Use.HOSTED, "adapter")
    assert (memory.pinned_bytes, memory.used_bytes) == (0, 85)
    assert memory.reserve(Use.HOSTED, "other", 50)
    assert (evicted, memory.used_bytes) == ([1], 50)


def test_a_model_lends_its_unused_memory_to_its_adapters_once() -> None:
    memory, weights = Reservations(100), Weights({b"key": 60})
    assert memory.reserve(Use.HOSTED, "base", 95, weights=Weights(weights.sizes, 20))
    assert memory.room_bytes(Use.HOSTED, "other") == 5
    assert memory.room_bytes(Use.HOSTED, "one", weights) == 85
    assert memory.reserve(Use.HOSTED, "one", 75, weights=weights)
    assert (memory.used_bytes, memory.room_bytes(Use.HOSTED, "two", weights)) == (95, 70)
    memory.release(Use.HOSTED, "base")
    assert memory.used_bytes == 75


def test_sharing_and_lending_never_exceed_the_limit_whoever_leaves_first() -> None:
    memory, rng = Reservations(1000), random.Random(0)
    for _ in range(5000):
        name = rng.choice(["model 1", "model 2", "adapter 1", "adapter 2"])
        use = rng.choice([Use.HOSTED, Use.SERVED, *([Use.ROUNDS] * ("adapter" in name))])
        if rng.random() < 0.3:
            memory.release(use, name)
        else:
            sizes = {bytes([key]): 200 for key in rng.sample(range(4), rng.randint(1, 3))}
            own = rng.randrange(400)
            weights = Weights(sizes, rng.randint(0, own) if "model" in name else None)
            evict = None if use is Use.HOSTED else lambda: None
            memory.reserve(use, name, own + sum(sizes.values()), evict, weights)
        memory.check()


def test_an_inner_loop_is_protected_only_while_its_network_is_hosted() -> None:
    memory, evicted = Reservations(100), []
    memory.reserve(Use.HOSTED, "adapter", 30)
    memory.reserve(Use.ROUNDS, "adapter", 80, lambda: evicted.append("adapter"))
    memory.protect_rounds("adapter")
    assert not memory.reserve(Use.HOSTED, "release", 50)
    memory.release(Use.HOSTED, "adapter")
    assert memory.reserve(Use.HOSTED, "release", 50)
    assert evicted == ["adapter"]
