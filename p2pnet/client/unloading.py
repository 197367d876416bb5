"""Frees the memory of a community's networks that are hosted on demand, for a new network."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from p2pnet.base.clock import wall_ms
from p2pnet.base.tasks import ask_each, call_each
from p2pnet.base.waits import waiting
from p2pnet.client.connection import Connection, online_trusted
from p2pnet.client.network_lookup import describe
from p2pnet.v1.orchestrator_pb2 import UnloadRequest

UNLOAD_TIMEOUT_S, UNLOAD_POLL_S = 10.0, 0.2


async def unload_idle(connection: Connection) -> bool:
    """Returns whether any network was unloaded, after a limited wait for its hosts."""
    policy = await connection.policy()
    trusted = await online_trusted(connection, policy)
    replies = await call_each(connection, trusted, UnloadRequest(), UNLOAD_TIMEOUT_S)
    unloaded = {network_id for reply in replies.values() for network_id in reply.network_ids}
    if not unloaded:
        return False
    hosts = [
        record.peer_id
        for record in await connection.hosting_member_records()
        if policy.may_compute(record.peer_id, record.capabilities.credentials, wall_ms())
    ]
    with waiting("the hosts to unload idle networks"), suppress(TimeoutError):
        async with asyncio.timeout(UNLOAD_TIMEOUT_S):
            while hosts:
                await asyncio.sleep(UNLOAD_POLL_S)
                described = await ask_each(hosts, partial(describe, connection))
                hosts = [
                    host
                    for host, reply in described.items()
                    if any(row.network_id in unloaded for row in reply.vnodes)
                ]
    return True
