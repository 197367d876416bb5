"""Ends the running and queued jobs whose data was withdrawn.

They fail instead of stopping, so that a script does not go on to release their weights.
"""

from __future__ import annotations

import logging
from collections.abc import Container, Iterable

from p2pnet.base.clock import wall_ms
from p2pnet.errors import RemoteError
from p2pnet.hops.peers import Peers
from p2pnet.log.history import History
from p2pnet.log.jobs import FAILED, datasets_of, sign_end
from p2pnet.log.timings import APPEND_TIMEOUT_S
from p2pnet.v1.log_pb2 import JobEnd
from p2pnet.v1.orchestrator_pb2 import JobRequest

logger = logging.getLogger(__name__)

WITHDRAWN_TEXT = "some of its data was withdrawn: train again, under a new name"


async def end_jobs(swarm: Peers, logs: Iterable[History], withdrawn: Container[str]) -> list[str]:
    """Ends those that this node orchestrates. Returns the networks' names, also of the others."""
    me, names = swarm.keypair.peer_id, []
    for log in logs:
        job, manifest = log.job, log.parsed_manifest
        if job is None or job.end is not None or log.closing is not None or manifest is None:
            continue
        if not any(name in withdrawn for name in datasets_of(job.begin)):
            continue
        names.append(manifest.name)
        if log.orchestrator == me:
            end = JobEnd(state=FAILED, detail=WITHDRAWN_TEXT)
            terms = sign_end(swarm.keypair, log.network_id, wall_ms(), job.signed, end)
            try:
                await swarm.call(me, JobRequest(terms=terms), timeout_s=APPEND_TIMEOUT_S)
            except RemoteError as error:  # the next maintenance tries again
                logger.info("the job of %s is not stopped yet: %s", manifest.name, error)
    return names
