"""Compares what a job in rounds needs with what a community's trusted nodes contribute."""

from __future__ import annotations

from p2pnet.base.units import format_size
from p2pnet.client.session import Session
from p2pnet.client.training_version import named_peers
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import host_bytes
from p2pnet.graph.round_needs import trusted_needs


async def check_trusted_can_train(session: Session, name: str, memory_bytes: int) -> None:
    """Raises UsageError if no trusted node has the memory for a job in rounds.

    One of them must repeat the volunteers' work. One that is offline is assumed to be able to.
    """
    live = await session.live_member_records()
    offered = {record.peer_id: record.capabilities.memory_bytes for record in live}
    trusted = (await session.policy()).trusted
    most = max((offered.get(peer, memory_bytes) for peer in trusted), default=memory_bytes)
    if most < memory_bytes:
        raise UsageError(
            f"a trusted node must train {name} too, which needs {format_size(memory_bytes)}, but "
            f"none contributes more than {format_size(most)}: give one more --memory, or trust a "
            "larger machine with `p2pnet propose --add-trusted MACHINE`"
        )


async def why_disk_is_short(
    session: Session, graph: CompiledGraph, trainers: int, kept: int = 1
) -> str:
    """Names an online trusted node whose disk is too small for a job; "" if there is none.

    Each one stores the commits, and each that has the memory may become the aggregator. For the
    arguments, see `trusted_needs`.
    """
    trusted = (await session.policy()).trusted
    for record in await session.live_member_records():
        if record.peer_id not in trusted:
            continue
        offer = record.capabilities
        may_aggregate = offer.memory_bytes >= host_bytes(graph)
        needed = trusted_needs(graph, trainers if may_aggregate else 0, kept=kept).disk_bytes
        if 0 < offer.disk_bytes < needed:
            return (
                f"the commits and rounds of {graph.name} need {format_size(needed)} of disk on the "
                f"trusted node {named_peers([record.peer_id])}, which has "
                f"{format_size(offer.disk_bytes)}: restart it with more --disk and free space, or "
                "train fewer parameters"
            )
    return ""
