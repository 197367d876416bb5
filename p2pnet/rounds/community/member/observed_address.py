"""Asks a trusted node to sign the address from which it sees this volunteer connect."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from p2pnet.base.tasks import cancel_all
from p2pnet.errors import P2PNetError, RefusedError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import FAILED, clip, raise_refusal
from p2pnet.net.multiaddr import VIA
from p2pnet.records.observed_addresses import open_observed_address
from p2pnet.v1 import common_pb2, orchestrator_pb2

OBSERVE_TIMEOUT_S = 5.0


async def observed_address(
    swarm: Peers, trusted: Sequence[str], challenge: bytes
) -> common_pb2.Signed:
    """Asks the trusted nodes in turn, until one sees this node without a relay between them.

    Raises:
        RefusedError: none answers.
    """
    request, me = orchestrator_pb2.ObserveAddressRequest(challenge=challenge), swarm.keypair.peer_id
    calls = [
        asyncio.ensure_future(swarm.call(p, request, timeout_s=OBSERVE_TIMEOUT_S)) for p in trusted
    ]
    found, why = None, ""
    try:
        for call in calls:
            try:
                reply = await call
                if reply.HasField("refusal"):
                    raise_refusal(reply.refusal)
                group = open_observed_address(reply.observed_address, me, challenge, trusted)
            except P2PNetError as error:
                why = why or str(error)
                continue
            if not group.startswith(VIA):
                return reply.observed_address
            found = found or reply.observed_address
    finally:
        await cancel_all(calls)
    if found is None:
        raise RefusedError(clip(f"it cannot reach a trusted node: {why}"), code=FAILED)
    return found
