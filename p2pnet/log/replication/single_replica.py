"""Reads a network's log from a single replica, without a quorum.

Every entry comes with its proof, so the result is a valid prefix, but may lack later entries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from p2pnet.base.keys import short
from p2pnet.base.tasks import Calls
from p2pnet.errors import ForgedError, RemoteError, UnreachableError
from p2pnet.log.history import History
from p2pnet.log.replication.quorum import add_decided
from p2pnet.v1 import log_pb2

SLOT_TIMEOUT_S = 3.0
WHOLE_LOG_S = 30.0  # a whole log


async def read_from_any(peers: Calls, network_id: str, replicas: Sequence[str]) -> History:
    """Reads the log from the first of these replicas that replies with valid proofs.

    Raises:
        RemoteError: none does.
    """
    problem: RemoteError = UnreachableError(f"no peer here has the log of network {network_id}")
    for replica in replicas:
        try:
            async with asyncio.timeout(WHOLE_LOG_S):
                return await _read_from(peers, network_id, replica)
        except RemoteError as error:
            problem = error
        except TimeoutError:
            problem = UnreachableError(f"peer {short(replica)} did not send the whole log in time")
    raise problem


async def _read_from(peers: Calls, network_id: str, replica: str) -> History:
    history = History(network_id)
    while True:
        asked = history.next_slot
        request = log_pb2.ReadLogRequest(network_id=network_id, from_slot=asked)
        reply = await peers.call(replica, request, timeout_s=SLOT_TIMEOUT_S)
        for signed, proof in zip(reply.entries, reply.proofs, strict=False):
            add_decided(signed, proof, history)
        if history.next_slot == asked:
            break
    if reply.entries or history.genesis is None:
        raise ForgedError(f"peer {short(replica)} does not prove its log")
    return history
