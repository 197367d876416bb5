"""Compares what a job in rounds needs with what a community's trusted nodes contribute."""

from __future__ import annotations

from p2pnet.base.keys import short
from p2pnet.base.memory_advice import join_advice
from p2pnet.base.tasks import call_each
from p2pnet.base.units import format_size
from p2pnet.client.session import Session
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.round_needs import least_memory_bytes, trusted_needs
from p2pnet.v1.vnode_pb2 import RoomRequest

ROOM_TIMEOUT_S = 10.0


async def check_trusted_can_train(session: Session, name: str, memory_bytes: int) -> None:
    """Raises UsageError if no trusted node has the memory for a job in rounds.

    One of them must repeat the volunteers' work. One that is offline is assumed to be able to.
    """
    live = await session.live_member_records()
    offered = {record.peer_id: record.capabilities.memory_bytes for record in live}
    trusted = (await session.policy()).trusted
    most = max((offered.get(peer, memory_bytes) for peer in trusted), default=memory_bytes)
    if most < memory_bytes:
        largest = max(trusted, key=offered.__getitem__)
        raise UsageError(
            f"{join_advice(name, short(largest), memory_bytes)} In a community a trusted node must "
            f"train it too, and none contributes more than {format_size(most)}. Or trust a larger "
            "machine with `p2pnet propose --add-trusted MACHINE`."
        )


async def why_disk_is_short(
    session: Session, graph: CompiledGraph, stored: RoomRequest, trainers: int, kept: int = 1
) -> str:
    """Names an online trusted node with too little free disk for a job; "" if there is none.

    Each one stores the commits, and each that has the memory may become the aggregator. `stored`
    names what the network has on the disks already. For the other arguments, see `trusted_needs`.
    """
    trusted = (await session.policy()).trusted
    live = await session.live_member_records()
    records = [each for each in live if each.peer_id in trusted and each.capabilities.disk_bytes]
    replies = await call_each(session, [each.peer_id for each in records], stored, ROOM_TIMEOUT_S)
    for record in records:
        offer = record.capabilities
        may_aggregate = offer.memory_bytes >= least_memory_bytes(graph, 0, aggregates=True)
        needed = trusted_needs(graph, trainers if may_aggregate else 0, kept=kept).disk_bytes
        room_bytes, reply = offer.disk_bytes, replies.get(record.peer_id)
        if reply is not None and not reply.HasField("refusal"):
            room_bytes = min(room_bytes, reply.room_bytes)
        if room_bytes < needed:
            return (
                f"the commits and rounds of {graph.name} need {format_size(needed)} of disk on the "
                f"trusted node {short(record.peer_id)}, which has "
                f"{format_size(room_bytes)} for them: restart it with more --disk and free space, "
                "make room with `p2pnet cancel`, `prune` or `data drop`, or train fewer parameters"
            )
    return ""
