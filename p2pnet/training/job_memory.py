"""Checks before a job in rounds that a machine has the free memory for its data's longest pack."""

from __future__ import annotations

from collections.abc import Sequence

from p2pnet.base.keys import short
from p2pnet.base.memory_advice import join_advice
from p2pnet.base.tasks import call_each
from p2pnet.base.units import format_size
from p2pnet.client.session import Session
from p2pnet.client.trusted_needs import ROOM_TIMEOUT_S
from p2pnet.client.unloading import make_room_for_job, unload_idle
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import headroom_bytes, host_bytes, sharing_key
from p2pnet.graph.round_needs import least_memory_bytes
from p2pnet.log.jobs import GRPO
from p2pnet.v1.log_pb2 import JobBegin
from p2pnet.v1.orchestrator_pb2 import StatusReply
from p2pnet.v1.pnode_pb2 import DescribeRequest

ASKED_MAX = 16  # of a swarm's hosts, the largest first


def job_memory_bytes(graph: CompiledGraph, job: JobBegin, tokens: int, *, aggregates: bool) -> int:
    """The least `--memory` of a machine that trains a job; see `least_memory_bytes`."""
    if job.objective.kind == GRPO:
        return host_bytes(graph, tokens=tokens)
    return least_memory_bytes(graph, tokens, aggregates=aggregates)


async def check_job_fits(
    session: Session, status: StatusReply, graph: CompiledGraph, job: JobBegin, tokens: int
) -> None:
    """Raises UsageError unless a trusted node, or any host of a swarm, has room for a job.

    One that is offline or does not answer is assumed to have it, and so is any for a queued job,
    since the earlier one will free its memory. `tokens` is the length of its longest pack.
    """
    if not (graph.is_packed and graph.rounds) or job.HasField("after"):
        return
    live = await session.live_member_records()
    limits = {record.peer_id: record.capabilities.memory_bytes for record in live}
    largest = sorted(limits, key=lambda peer: -limits[peer])[:ASKED_MAX]
    peers = [peer for peer in (await session.policy()).trusted or largest if limits.get(peer) != 0]
    if not peers or any(peer not in limits for peer in peers):
        return
    least_bytes = job_memory_bytes(graph, job, tokens, aggregates=True)
    weights = {
        key: graph.weight_bytes(vnode)
        for vnode, ref in status.states.items()
        if (key := sharing_key(graph, vnode, ref.digest))
    }

    async def nearest(without: Sequence[str] = ()) -> tuple[int, str]:
        """The least memory that any peer lacks if these networks are unloaded, and that peer."""
        request = DescribeRequest(network_id=status.network_id, weights=weights, without=without)
        missing = dict.fromkeys(peers, 0)
        for peer, reply in (await call_each(session, peers, request, ROOM_TIMEOUT_S)).items():
            shared = sum(weights.get(key, 0) for key in reply.weights)
            needed = min(least_bytes, host_bytes(graph, tokens=tokens) - shared)
            missing[peer] = needed - reply.room_bytes
        return min((size_bytes, peer) for peer, size_bytes in missing.items())

    async def fits_without(network_ids: Sequence[str]) -> bool:
        return (await nearest(network_ids))[0] <= 0

    missing_bytes, peer = await nearest()
    if missing_bytes > 0 and await unload_idle(session):
        missing_bytes, peer = await nearest()
    if missing_bytes > 0:
        await make_room_for_job(session, status.network_id, fits_without)
        missing_bytes, peer = await nearest()
    if missing_bytes > 0:
        limit_bytes = limits[peer] + missing_bytes + headroom_bytes(graph)
        raise UsageError(
            f"{join_advice(graph.name, short(peer), limit_bytes)} This job trains up to {tokens:,} "
            f"tokens at once, for which {format_size(missing_bytes)} are missing. A smaller "
            "--max-length or --batch-size needs less."
        )
