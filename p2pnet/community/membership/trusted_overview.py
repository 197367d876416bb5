"""Asks a community's trusted nodes for a summary of its jobs and credits."""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import suppress

from p2pnet.client.connection import Connection
from p2pnet.errors import P2PNetError, UnreachableError
from p2pnet.v1.orchestrator_pb2 import OverviewReply, OverviewRequest

OVERVIEW_TIMEOUT_S = 10.0
UNDER_WAY = "running", "waiting"  # the states of a job that has not ended


async def ask_overview(
    connection: Connection, online: Sequence[str], request: OverviewRequest
) -> OverviewReply:
    """Asks one of the `online` trusted nodes, and the orchestrators of the jobs that it names.

    Raises:
        UnreachableError: none answers.
    """
    for peer_id in random.sample(online, len(online)):
        with suppress(P2PNetError):
            reply = await connection.call(peer_id, request, timeout_s=OVERVIEW_TIMEOUT_S)
            break
    else:
        raise UnreachableError("the trusted nodes do not answer")
    orchestrators = {job.orchestrator for job in reply.jobs if job.state in UNDER_WAY}
    for_jobs = OverviewRequest(peer_id=request.peer_id, all_machines=request.all_machines)
    for other in orchestrators.intersection(online) - {peer_id}:
        with suppress(P2PNetError):  # the first reply lacks only the details
            theirs = await connection.call(other, for_jobs, timeout_s=OVERVIEW_TIMEOUT_S)
            rows = {job.network_id: job for job in theirs.jobs if job.orchestrator == other}
            for job in reply.jobs:
                job.CopyFrom(rows.get(job.network_id, job))
    return reply
