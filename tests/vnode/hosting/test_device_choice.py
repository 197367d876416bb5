"""A network gets the first device that has room for it."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from small_network import SMALL

from p2pnet.errors import RefusedError
from p2pnet.graph.spec import load_spec
from p2pnet.hops.refusals import NO_MEMORY
from p2pnet.vnode.hosting.device_choice import devices_with_room
from p2pnet.vnode.hosting.reservations import NO_WEIGHTS, Reservations, Use, Weights

GIB = 1 << 30
GRAPH = load_spec(SMALL)
BASE_MODEL = Weights({b"base": 3 * GIB})


def machine(**gibs: float) -> Reservations:
    limits = {device: int(gib * GIB) for device, gib in gibs.items()}
    memory = Reservations(max(limits.values()))
    memory.device_limits = limits
    return memory


def load(
    memory: Reservations, name: str, gib: int, weights: Weights = NO_WEIGHTS, only: str = ""
) -> str:
    """Reserves a network's memory, and returns its device."""
    assert memory.reserve(Use.HOSTED, name, gib * GIB, weights=weights)
    devices = [only] if only else list(memory.device_limits)
    device, *_ = devices_with_room(devices, memory, Use.HOSTED, name, GRAPH, GRAPH.vnodes())
    memory.place(device, Use.HOSTED, name)
    memory.check()
    return device


def test_what_does_not_fit_a_small_gpu_runs_on_the_cpu() -> None:
    memory = machine(cuda=4, cpu=16)
    sizes = {"large": 5, "first": 3, "second": 3, "tiny": 1}
    assert [load(memory, *each) for each in sizes.items()] == ["cpu", "cuda", "cpu", "cuda"]
    memory.release(Use.HOSTED, "first")
    assert load(memory, "third", 3) == "cuda"


def test_a_slow_gpu_gets_what_exceeds_the_main_memory() -> None:
    memory = machine(cpu=6, cuda=20)
    assert [load(memory, "small", 5), load(memory, "large", 10)] == ["cpu", "cuda"]


def test_adapters_share_their_base_model_on_a_gpu() -> None:
    memory = machine(cuda=5, cpu=16)
    assert [load(memory, name, 4, BASE_MODEL) for name in "abc"] == ["cuda", "cuda", "cpu"]


@pytest.mark.parametrize(("ram_gib", "only"), [(6, "cpu"), (1e-7, "")], ids=["GRPO", "snapshots"])
def test_a_large_gpu_does_not_overfill_the_main_memory(ram_gib: float, only: str) -> None:
    with pytest.raises(RefusedError, match="of main memory") as refusal:
        load(machine(cuda=20, cpu=ram_gib), "large", 10, only=only)
    assert refusal.value.code == NO_MEMORY


@pytest.mark.parametrize(("gib", "device"), [(8, "mps"), (7, "cpu")])
def test_a_mac_holds_a_base_model_twice_only_if_it_has_room(gib: int, device: str) -> None:
    memory = machine(mps=gib, cpu=gib)
    memory.is_shared_with_gpu = True
    load(memory, "chat", 4, BASE_MODEL, only="cpu")
    assert load(memory, "adapter", 4, BASE_MODEL) == device


def test_activations_make_room_for_a_network() -> None:
    memory, evict = machine(cuda=4, cpu=16), Mock()
    load(memory, "first", 1)
    assert memory.room_on("cuda", Use.ACTIVATIONS, "first") == 3 * GIB
    memory.reserve(Use.ACTIVATIONS, "first", 2 * GIB, evict)
    memory.place("cuda", Use.ACTIVATIONS, "first")
    assert (load(memory, "second", 1), evict.call_count) == ("cuda", 0)
    assert (load(memory, "third", 1), evict.call_count) == ("cuda", 1)
