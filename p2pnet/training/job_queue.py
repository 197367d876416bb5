"""Queues a job after another network's job.

A queued job is in its network's log like any other, so it outlasts restarts, takeovers and changes
of the trusted nodes. Its feeder sends no batch until the earlier job has ended, in whichever way.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from p2pnet.client.connection import with_timeout
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.client.replicated_logs import find_logs, read_replicated_logs
from p2pnet.client.session import Session
from p2pnet.errors import RemoteError, UnreachableError, UsageError
from p2pnet.log.jobs import BY_PROGRAM, FAILED, JOB_ENDS, begun, queue_digest
from p2pnet.v1.log_pb2 import EarlierJob, JobBegin
from p2pnet.v1.orchestrator_pb2 import StatusReply

logger = logging.getLogger(__name__)

QUEUE_POLL_S = 10.0


async def job_to_wait_for(network: NetworkHandle, name: str) -> EarlierJob | None:
    """The job of the network `name`, for a new job's terms; None if it has ended already.

    Raises:
        UsageError: there is no such job.
    """
    session = network.session
    earlier = await session.find(name)
    if earlier.network_id == network.info.network_id:
        raise UsageError(
            f"{network.name} has one job at a time, so --after must name another network: for a "
            "second adapter, add --name NEW"
        )
    status = await session.status(earlier)
    if not status.HasField("job") or status.job.end.state == BY_PROGRAM:
        raise UsageError(f"{earlier.name} has no job to wait for: start one with --detach first")
    if (state := status.job.end.state) in JOB_ENDS:
        logger.warning("the job of %s has ended (%s), so this one starts now", earlier.name, state)
        return None
    return EarlierJob(
        network_id=earlier.network_id,
        name=earlier.name,
        digest=queue_digest(begun(status.job.begin)),
    )


async def wait_for_turn(
    network: NetworkHandle, terms: JobBegin, on_wait: Callable[[str], object]
) -> None:
    """Returns when a job may train. Until then, `on_wait` is called with the reason."""
    if not terms.HasField("after"):
        return
    if (await network.status()).committed_step > terms.after_step:  # it has had its turn
        return
    while reason := await with_timeout(_why_queued(network.session, terms.after)):
        on_wait(reason)
        await asyncio.sleep(QUEUE_POLL_S)
    on_wait("")


async def _why_queued(session: Session, earlier: EarlierJob) -> str:
    """Returns "" once the earlier job has ended."""
    try:
        status = await _earlier_status(session, earlier)
    except (UsageError, RemoteError) as error:
        # After an outage, a network may be missing merely because its peers are not back yet.
        if await _is_cancelled(session, earlier):
            return ""
        return f"queued after the job of {earlier.name}, whose state is unknown ({error})"
    if not _is_about(status, earlier) or status.job.end.state in JOB_ENDS:
        return ""
    return f"queued after the job of {status.name}"


async def _earlier_status(session: Session, earlier: EarlierJob) -> StatusReply:
    """The status of the earlier job's network, or of its successor on other trusted nodes."""
    found = await session.look_up(earlier.network_id) or await session.look_up(earlier.name)
    if found is None or earlier.network_id not in found.lineage:
        raise UnreachableError("no online peer has that network")
    return await session.status(found)


async def _is_cancelled(session: Session, earlier: EarlierJob) -> bool:
    """Whether a network was cancelled, or its successor on other trusted nodes."""
    if await find_logs(session, earlier.network_id, closed=True):
        return True
    logs = await read_replicated_logs(session, await find_logs(session, earlier.name, closed=True))
    return any(earlier.network_id in log.lineage for log in logs)


def _is_about(status: StatusReply, earlier: EarlierJob) -> bool:
    return queue_digest(begun(status.job.begin)) == earlier.digest


async def earlier_failure(session: Session, terms: JobBegin) -> str | None:
    """Says why the job that a job was queued after has failed, while its network shows that."""
    if not terms.HasField("after"):
        return None
    try:
        status = await _earlier_status(session, terms.after)
    except (UsageError, RemoteError):  # it was cancelled, or `_why_queued` reports this
        return None
    if not _is_about(status, terms.after) or status.job.end.state != FAILED:
        return None
    return f"it was queued after the job of {status.name}, which failed: {status.job.end.detail}"
