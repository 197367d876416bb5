"""Frees the memory of a community's networks that are idle, for a new network or job."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from p2pnet.base.clock import wall_ms
from p2pnet.base.driver import loop_time
from p2pnet.base.tasks import ask_each, call_each
from p2pnet.base.waits import waiting, working
from p2pnet.client.connection import Connection, online_trusted
from p2pnet.client.network_lookup import describe
from p2pnet.orchestrator import making_room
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
    with working("unloading idle networks"), suppress(TimeoutError):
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


async def make_room_for_job(
    connection: Connection, network_id: str, fits_without: making_room.FitsWithout
) -> None:
    """Displaces models if a network's job fits then. Waits a limited time for them to be idle."""
    policy = await connection.policy()
    trusted = await online_trusted(connection, policy)
    until = loop_time() + making_room.IDLE_WAIT_S
    with waiting("other models to become idle, since the job needs their memory"):
        while loop_time() < until and not await fits_without(()):
            found = await making_room.displaceable(connection, trusted)
            others = [each for each in found if each.network_id != network_id]
            if not (leaving := await making_room.in_the_way(others, fits_without)):
                return
            request = UnloadRequest(network_ids=making_room.ids_of(leaving), for_job_of=network_id)
            if not await making_room.displace(connection, trusted, request, fits_without):
                await asyncio.sleep(making_room.ROOM_POLL_S)
