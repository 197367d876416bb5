"""Tells before training whether a community has the memory to release the result."""

from __future__ import annotations

from dataclasses import fields

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import short
from p2pnet.base.memory_advice import join_advice
from p2pnet.base.units import format_size
from p2pnet.client.session import Session
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import changed
from p2pnet.graph.memory import KERNEL_BYTES, headroom_bytes, host_bytes
from p2pnet.graph.settings import Settings


def release_bytes(base: CompiledGraph) -> int:
    """The memory for the release of a frozen model's adapter; int4 weights are merged to int8."""
    if base.weights != "int4":
        return host_bytes(base)
    settings = {key.name: getattr(base, key.name) for key in fields(Settings)}
    return host_bytes(changed(base, Settings(**settings | {"weights": "int8"})))


async def release_warning(session: Session, base: CompiledGraph) -> str:
    """Says so if the release of a model's adapter will not fit even alone; otherwise "".

    A trusted node that is offline is assumed to have room.
    """
    policy, needed = await session.policy(), release_bytes(base)
    if not policy.trusted or base.trainable or needed <= host_bytes(base):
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
        f"A release will not fit: its merged weights need {format_size(needed)} in int8, and the "
        f"community's hosts have {format_size(room_bytes)} for them. "
        f"{join_advice('it', largest, needed + headroom_bytes(base))}"
    )
