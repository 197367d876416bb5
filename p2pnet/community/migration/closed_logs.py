"""Copies the logs of a community's cancelled networks to its new trusted nodes.

Such a log proves that a release was pruned. Without it, members that were offline would keep their
copies, and a former trusted node that returns would have the release moved again.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pnet.base.tasks import call_each
from p2pnet.client.session import Session
from p2pnet.community.migration.community_logs import LOGS_TIMEOUT_S
from p2pnet.community.migration.succession import manifest_of
from p2pnet.errors import RemoteError
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.log.replication.replica import READ_BYTES_MAX
from p2pnet.log.timings import transfer_s
from p2pnet.records.community import Community
from p2pnet.v1 import log_pb2

PAGE_TIMEOUT_S = LOGS_TIMEOUT_S + transfer_s(READ_BYTES_MAX)


async def copy_closed_logs(
    session: Session, community: Community, logs: Sequence[History], nodes: Sequence[str]
) -> list[str]:
    """Describes the logs that cannot be copied. `nodes` are online, and are or were trusted."""
    replies = await call_each(session, nodes, log_pb2.ListLogsRequest(), LOGS_TIMEOUT_S)
    closed = {
        peer: {log.network_id for log in replies[peer].logs if log.closed} for peer in replies
    }
    missing = []
    for log in logs:
        manifest, holders = manifest_of(log), [p for p in closed if log.network_id in closed[p]]
        is_former = manifest.community == community.community_id and not community.is_current(
            manifest
        )
        if log.closing is None or not (is_former and holders):
            continue
        lacking = [peer for peer in closed if peer in community.trusted and peer not in holders]
        try:
            await _copy(session, log, holders[0], lacking)
        except RemoteError as error:
            missing.append(f"the proof that {manifest.name} was cancelled ({error})")
    return missing


async def _copy(session: Session, log: History, holder: str, peers: Sequence[str]) -> None:
    request = log_pb2.ReadLogRequest(network_id=log.network_id)
    while peers and request.from_slot < log.next_slot:
        page = await session.call(holder, request, timeout_s=PAGE_TIMEOUT_S)
        if not page.entries or (slot := parse_entry(page.entries[-1]).slot) < request.from_slot:
            raise RemoteError("a former trusted node does not send all of its log")
        learn = log_pb2.LearnRequest(
            network_id=log.network_id, entries=page.entries, proofs=page.proofs
        )
        for peer in peers:
            await session.call(peer, learn, timeout_s=PAGE_TIMEOUT_S)
        request.from_slot = slot + 1
