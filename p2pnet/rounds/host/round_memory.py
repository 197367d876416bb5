"""Reserves an inner loop's memory, and decides whether its frozen weights stay on the disk."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from p2pnet.base.units import format_size
from p2pnet.errors import RefusedError
from p2pnet.graph.gpu_memory import inner_loop_bytes
from p2pnet.graph.memory import KERNEL_BYTES, host_bytes, uses_kernels
from p2pnet.graph.streaming import looked_up_vnodes, streamed_vnodes, streaming_bytes
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.refusals import NO_MEMORY
from p2pnet.log.jobs import GRPO, has_own_loss, needs_reference
from p2pnet.v1.log_pb2 import JobBegin
from p2pnet.vnode.hosting.admission import Offer
from p2pnet.vnode.hosting.device_choice import devices_with_room
from p2pnet.vnode.hosting.reservations import NO_WEIGHTS, Reservations, Use, Weights


class _Option(NamedTuple):
    streams: bool
    size_bytes: int
    weights: Weights


def reserve_on_gpu(
    memory: Reservations,
    offer: Offer,
    job: JobBegin,
    tokens: int,
    device: str,
    evict: Callable[[], None],
) -> tuple[str, ...] | None:
    """Reserves for a `GpuTrainer`, which needs much less than a CPU.

    Returns the VNodes whose weights must stay on the disk, or None if it does not fit.
    """
    graph, network_id = offer.graph, offer.network_id
    if has_own_loss(job):  # it repeats the prefixes that the objective's packs share
        tokens *= 2
    options: list[tuple[str, ...]] = [()]
    if not offer.parsed_manifest.state_url:  # a store's states are not kept on this disk
        options.append(looked_up_vnodes(graph))
    for on_disk in options:
        size_bytes = inner_loop_bytes(graph, mode_of(graph, tokens).tokens, on_disk)
        in_memory = {v: is_primary for v, is_primary in offer.vnodes.items() if v not in on_disk}
        loaded = replace(offer, vnodes=in_memory)
        if memory.reserve(Use.ROUNDS, network_id, size_bytes, evict, loaded.weights):
            with suppress(RefusedError):
                devices_with_room((device,), memory, Use.ROUNDS, network_id, graph, graph.vnodes())
                memory.place(device, Use.ROUNDS, network_id)
                return on_disk
    return None


def reserve_inner_loop(
    memory: Reservations,
    offer: Offer,
    job: JobBegin,
    tokens: int,
    evict: Callable[[], None],
    make_room: Callable[[], bool],
    *,
    aggregates: bool,
) -> bool:
    """Reserves for packs of this length; returns whether the frozen weights must be streamed.

    Streaming costs less time than doing without the compiled kernels.

    Args:
        evict, make_room: see `RoundTrainer`.

    Raises:
        RefusedError: neither way fits (code NO_MEMORY). An earlier reservation stays.
    """
    graph, network_id = offer.graph, offer.network_id
    options = [_Option(False, host_bytes(graph, tokens=tokens), offer.weights)]
    # Sampling reads all weights for each token, and a store's states are not kept on this disk.
    if streamed_vnodes(graph) and not (
        job.objective.kind == GRPO or offer.parsed_manifest.state_url
    ):
        size_bytes = streaming_bytes(
            graph, tokens, has_reference=needs_reference(job), aggregates=aggregates
        )
        options.append(_Option(True, size_bytes, NO_WEIGHTS))

    def left_by(option: _Option) -> int:
        return memory.room_bytes(Use.ROUNDS, network_id, option.weights) - option.size_bytes

    kernel_bytes = KERNEL_BYTES - memory.size_bytes(Use.KERNELS) if uses_kernels(graph) else 0
    while left_by(options[0]) < kernel_bytes:
        if not make_room():
            break
    for spare_bytes in (kernel_bytes, 0):
        for option in options:
            if left_by(option) >= spare_bytes:
                memory.reserve(Use.ROUNDS, network_id, option.size_bytes, evict, option.weights)
                return option.streams
    nearest = max(options, key=left_by)
    raise RefusedError(
        f"this peer lacks the memory to train it: {format_size(nearest.size_bytes + kernel_bytes)} "
        f"are needed, and {format_size(nearest.size_bytes + left_by(nearest))} free",
        code=NO_MEMORY,
    )
