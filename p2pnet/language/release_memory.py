"""Tells before training whether a community has the memory to release the result."""

from __future__ import annotations

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import short
from p2pnet.base.memory_advice import join_advice
from p2pnet.base.units import format_size
from p2pnet.client.session import Session
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.frozen_graphs import merged_graph
from p2pnet.graph.memory import KERNEL_BYTES, headroom_bytes, host_bytes


def release_bytes(adapted: CompiledGraph) -> int:
    """The memory for an adapter's release, which has the changed int4 matrices in int8."""
    return host_bytes(merged_graph(adapted, adapted.name))


async def release_warning(session: Session, base: CompiledGraph, adapted: CompiledGraph) -> str:
    """Says so if the release of a model's adapter will not fit even alone; otherwise "".

    A trusted node that is offline is assumed to have room.
    """
    policy = await session.policy()
    if not policy.trusted or base.trainable or base.weights != "int4":
        return ""
    if (needed := release_bytes(adapted)) <= host_bytes(base):
        return ""  # it can take its base model's place
    limits = {
        record.peer_id: record.capabilities.memory_bytes
        for record in await session.live_member_records()
        if policy.may_compute(record.peer_id, record.capabilities.credentials, wall_ms())
    }
    # A host that has had room for the kernels never frees them.
    with_kernels = sum(limit >= host_bytes(base) + KERNEL_BYTES for limit in limits.values())
    room_bytes = sum(limits.values()) - with_kernels * KERNEL_BYTES
    if needed <= room_bytes or any(peer not in limits for peer in policy.trusted):
        return ""
    largest = short(max(limits, key=limits.__getitem__))
    return (
        f"A release will not fit: its merged weights need {format_size(needed)}, and the "
        f"community's hosts have {format_size(room_bytes)} for them. "
        f"{join_advice('it', largest, needed + headroom_bytes(base))}"
    )
