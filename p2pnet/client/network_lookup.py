"""Finds networks by name or id, and lists them, by asking the DHT, log replicas and hosts."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.tasks import ask_each
from p2pnet.client.connection import Connection, check_trusted_online
from p2pnet.client.networks import NetworkInfo, belongs_to, info_of, runs_in
from p2pnet.client.replicated_logs import QUERIED_MAX, find_logs, read_replicated_log
from p2pnet.errors import RemoteError, UsageError
from p2pnet.records.policy import SWARM_POLICY, Policy
from p2pnet.v1 import common_pb2, control_pb2, pnode_pb2, records_pb2

DESCRIBE_TIMEOUT_S = 5.0


async def look_up(connection: Connection, name: str, *, ended: bool = False) -> NetworkInfo | None:
    """Finds a network by name or id, or returns None.

    A network that has no orchestrator at present is found through its log replicas. In a community
    only its own networks are found. Of several, one on the current trusted nodes wins, and then the
    newest. Those on former trusted nodes have ended, and are found only with `ended`.

    Raises:
        UnreachableError: only trusted nodes could tell, and none does.
    """
    policy = await connection.policy()
    found: dict[str, NetworkInfo] = {}
    for info in await records_of(connection, name):
        known = found.get(info.network_id)
        if known is None or known.term < info.term:
            found[info.network_id] = info
    is_found = any(runs_in(policy, info) for info in found.values())
    if not is_found:
        await check_trusted_online(connection)
    for log in () if is_found else (await find_logs(connection, name)).values():
        with suppress(RemoteError):
            info = info_of(log, await read_replicated_log(connection, log))
            if belongs_to(policy, info):
                found[log.network_id] = info
    if len(found) > 1 and policy.serves_strangers:  # otherwise only governors have named them
        ids = ", ".join(sorted(found))
        raise UsageError(f"several networks are named {name!r}: use an id instead, one of {ids}")
    running = [info for info in found.values() if runs_in(policy, info)]
    return max(running or (found.values() if ended else ()), key=_age, default=None)


def _age(network: NetworkInfo) -> tuple[int, int, str]:
    """Orders networks from the oldest to the newest."""
    manifest = records_pb2.Manifest.FromString((network.manifest or common_pb2.Signed()).payload)
    return manifest.generation, manifest.created_at_ms, network.network_id


async def records_of(connection: Connection, name: str) -> list[NetworkInfo]:
    """Returns every author's DHT record of networks with this name or id; see `belongs_to`."""
    reply = await connection.ask_node(control_pb2.FindNetworkRequest(name=name))
    infos = []
    for signed in reply.records:
        record = records_pb2.Record.FromString(signed.payload)
        network = records_pb2.NetworkRecord.FromString(record.body)
        infos.append(
            NetworkInfo(
                network.network_id,
                network.name,
                network.orchestrator,
                tuple(network.vnodes),
                network.term,
                network.state_url,
                tuple(network.log_replicas),
                network.manifest,
            )
        )
    policy = await connection.policy() if infos else SWARM_POLICY
    return [info for info in infos if belongs_to(policy, info)]


async def check_not_ended(connection: Connection, name: str) -> None:
    """Raises UsageError if a name has only an ended network, or the charter is still unknown."""
    (policy := await connection.policy()).check_found()
    ended = await look_up(connection, name, ended=True) if policy.trusted else None
    why = ended and ended.manifest and policy.why_ended(ended.manifest)
    if ended and why and not await _has_cancelled_successor(connection, policy, ended):
        raise UsageError(why)


async def _has_cancelled_successor(
    connection: Connection, policy: Policy, ended: NetworkInfo
) -> bool:
    """Whether an ended network's name is free again. Its own log is never closed."""
    for log in (await find_logs(connection, ended.name, closed=True)).values():
        with suppress(RemoteError):
            info = info_of(log, await read_replicated_log(connection, log))
            if belongs_to(policy, info) and ended.network_id in info.lineage[1:]:
                return True
    return False


async def list_networks(connection: Connection) -> list[dict[str, Any]]:
    """Lists the networks that members host or replicate the log of, sorted by name.

    In a large swarm, only the busiest members are asked.
    """
    policy, now_ms = await connection.policy(), wall_ms()
    members = [
        record
        for record in await connection.hosting_member_records()
        if policy.may_compute(record.peer_id, record.capabilities.credentials, now_ms)
    ]
    members.sort(key=lambda member: (-member.capabilities.vnodes, member.peer_id))
    asked = [member.peer_id for member in members[:QUERIED_MAX]]
    hosts: dict[str, list[str]] = {}
    for peer_id, reply in (await ask_each(asked, partial(describe, connection))).items():
        for network_id in dict.fromkeys(row.network_id for row in reply.vnodes):
            hosts.setdefault(network_id, []).append(peer_id)
    waits_for = {log.network_id: log.waits_for for log in (await find_logs(connection)).values()}
    found = await ask_each(dict.fromkeys((*hosts, *waits_for)), partial(look_up, connection))
    rows = [
        {
            "name": info.name,
            "network_id": info.network_id,
            "vnodes": len(info.vnodes),
            "orchestrator": info.orchestrator,
            "hosts": sorted(hosts.get(info.network_id, ())),
            "waits_for": list(waits_for.get(info.network_id, ())),
        }
        for info in found.values()
        if info is not None
    ]
    return sorted(rows, key=lambda row: (str(row["name"]), str(row["network_id"])))


async def describe(connection: Connection, peer_id: str) -> pnode_pb2.DescribeReply:
    """Asks a peer which VNodes it hosts and where it stores states."""
    return await connection.call(peer_id, pnode_pb2.DescribeRequest(), timeout_s=DESCRIBE_TIMEOUT_S)
