"""Looks up networks, their orchestrators and their hosts.

A network's record in the DHT names its last known orchestrator, which may have been replaced since.
`find_orchestrator` asks peers for the current one. It is the only place in the client that follows
redirects.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, short
from p2pnet.base.tasks import ask_each
from p2pnet.client.connection import Connection
from p2pnet.client.replicated_logs import QUERIED_MAX, ReplicatedLog, find_logs, read_replicated_log
from p2pnet.errors import (
    NotFoundError,
    P2PNetError,
    RefusedError,
    RemoteError,
    UsageError,
)
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.refusals import CLOSED
from p2pnet.log.entries import access_in
from p2pnet.log.history import History
from p2pnet.records.access import Access
from p2pnet.records.manifest import grants, open_manifest
from p2pnet.records.policy import OPEN_SWARM, Policy
from p2pnet.v1 import common_pb2, control_pb2, orchestrator_pb2, pnode_pb2, records_pb2

logger = logging.getLogger(__name__)

ASK_LEASE_S = 3.0
DESCRIBE_TIMEOUT_S = 5.0
HOSTS_ASKED = 8


@dataclass(frozen=True, slots=True)
class NetworkInfo:
    """A network, as described by its newest record in the DHT.

    If it was found through a charter, `charter` is ID for the current release or else ID@vNUMBER,
    and `release` is what the governors signed. If the user's own node holds that release,
    `held_graph` is its graph, and it runs without any other node.
    """

    network_id: str
    name: str
    orchestrator: str
    vnodes: tuple[str, ...]
    term: int
    state_url: str
    log_replicas: tuple[str, ...] = ()
    manifest: common_pb2.Signed | None = None
    charter: str = ""
    release: records_pb2.Release | None = None
    held_graph: bytes = field(default=b"", repr=False, compare=False)

    # The released names of two fields.
    epoch = property(lambda self: self.term)
    keepers = property(lambda self: self.log_replicas)

    @property
    def lineage(self) -> tuple[str, ...]:
        """Its id, then those of the networks that it continues."""
        payload = b"" if self.manifest is None else self.manifest.payload
        return self.network_id, *records_pb2.Manifest.FromString(payload).predecessors

    def check_has(self, *vnodes: str) -> None:
        """Raises NotFoundError if the network lacks one of these VNodes."""
        for unknown in (vnode for vnode in vnodes if vnode not in self.vnodes):
            raise NotFoundError(
                f"network {self.name} has no VNode {unknown!r}: it has {', '.join(self.vnodes)}"
            )


async def look_up(connection: Connection, name: str, *, ended: bool = False) -> NetworkInfo | None:
    """Finds a network by name or id, or returns None.

    A network that has no orchestrator at present is found through its log replicas. In a community
    only its own networks are found. Of several, one on the current trusted nodes wins, and then the
    newest. Those on former trusted nodes have ended, and are found only with `ended`.
    """
    policy = await connection.policy()
    found: dict[str, NetworkInfo] = {}
    for info in await records_of(connection, name):
        known = found.get(info.network_id)
        if known is None or known.term < info.term:
            found[info.network_id] = info
    is_found = any(runs_in(policy, info) for info in found.values())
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


def belongs_to(policy: Policy, network: NetworkInfo) -> bool:
    """Whether a network counts under a policy."""
    return not policy.why_excluded(network.manifest or common_pb2.Signed())


def runs_in(policy: Policy, network: NetworkInfo) -> bool:
    """Like `belongs_to`, for a network that has not ended."""
    return not policy.why_ended(network.manifest or common_pb2.Signed())


def _age(network: NetworkInfo) -> tuple[int, int, str]:
    """Orders networks from the oldest to the newest."""
    manifest = records_pb2.Manifest.FromString((network.manifest or common_pb2.Signed()).payload)
    return manifest.generation, manifest.created_at_ms, network.network_id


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


async def find_orchestrator(
    connection: Connection, network: NetworkInfo
) -> tuple[NetworkInfo, bool]:
    """Returns the network with its current orchestrator, and whether that peer confirmed it.

    It asks the orchestrators that DHT records name, the log replicas, and then the peers that those
    redirect to. If none of them orchestrates the network, it returns the newest record.

    Raises:
        RefusedError: the owner has cancelled the network (code CLOSED).
        RemoteError: no peer answers.
    """
    try:
        records = [network, *await records_of(connection, network.network_id)]
    except P2PNetError as error:
        logger.info("no record of network %s: %s", network.name, error)
        records = [network]
    # Anybody can name a network after another one's id.
    records = [info for info in records if info.network_id == network.network_id]
    newest = max(records, key=lambda info: info.term)
    asked: dict[str, None] = {}
    names = [*(info.orchestrator for info in records), *newest.log_replicas, *network.log_replicas]
    if not newest.log_replicas:
        names += await _some_hosts(connection, newest)
    leases: list[tuple[int, str]] = []
    closed: list[RefusedError] = []
    for _ in range(2):  # the second pass follows the redirects of the first
        peers = [peer for peer in dict.fromkeys(names) if peer not in asked]
        asked |= dict.fromkeys(peers)
        names = []
        replies = await asyncio.gather(*(_lease(connection, peer, newest) for peer in peers))
        for peer, lease in zip(peers, replies, strict=True):
            if lease is None:
                continue
            if not lease.HasField("refusal"):
                leases.append((lease.epoch, peer))
            elif lease.refusal.code == CLOSED:
                closed.append(RefusedError(lease.refusal.detail, code=CLOSED))
            elif lease.refusal.host:
                names.append(lease.refusal.host)
    if leases:
        term, peer = max(leases)
        return replace(newest, orchestrator=peer, term=term), True
    # A single peer may be faulty, so if several were asked, two must agree.
    if len(closed) > 1 or (closed and len(asked) == 1):
        raise closed[0]
    return newest, False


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
                network.epoch,
                network.state_url,
                tuple(network.keepers),
                network.manifest,
            )
        )
    policy = await connection.policy() if infos else OPEN_SWARM
    return [info for info in infos if belongs_to(policy, info)]


async def _lease(
    connection: Connection, peer_id: str, network: NetworkInfo
) -> orchestrator_pb2.LeaseReply | None:
    """Asks a peer whether it orchestrates a network. None if it is silent or not allowed to."""
    request = orchestrator_pb2.LeaseRequest(network_id=network.network_id)
    try:
        reply = await connection.call(peer_id, request, timeout_s=ASK_LEASE_S)
        may = network.manifest is None or grants(open_manifest(network.manifest), peer_id)
    except RemoteError as error:
        logger.info(
            "peer %s did not report the orchestrator of %s: %s", short(peer_id), network.name, error
        )
        return None
    return reply if may or reply.HasField("refusal") else None


async def _some_hosts(connection: Connection, network: NetworkInfo) -> list[str]:
    try:
        rows = await where_is(connection, network, network.vnodes[:HOSTS_ASKED])
    except P2PNetError:
        return []
    return [row.peer_id for row in rows]


async def where_is(
    connection: Connection, network: NetworkInfo, vnodes: Sequence[str] = ()
) -> Sequence[control_pb2.WhereIsRow]:
    """Looks up VNodes' hosts in the DHT; raises NotFoundError for an unknown VNode."""
    network.check_has(*vnodes)
    request = control_pb2.WhereIsRequest(
        network_id=network.network_id, vnodes=vnodes or network.vnodes
    )
    reply = await connection.ask_node(request)
    return list(reply.rows)


async def who_serves(connection: Connection, network: NetworkInfo) -> Sequence[str]:
    """Returns the live peers that serve the whole network, according to their member records."""
    request = control_pb2.WhereIsRequest(network_id=network.network_id)
    reply = await connection.ask_node(request)
    return list(reply.serving)


def check_owner(network: NetworkInfo, owner: KeyPair, what: str, more: str = "") -> None:
    """Raises UsageError unless `owner` is the network's owner.

    `what` names the action, and `more` ends the message.
    """
    manifest = network.manifest
    if manifest is not None and manifest.public_key != owner.public_key:
        raise UsageError(
            f"{network.name} was submitted with another key than this data directory's, "
            f"and only its owner can {what}: use the --data-dir that it was submitted from{more}"
        )


def info_of(log: ReplicatedLog, history: History) -> NetworkInfo:
    """Describes a network from its log."""
    manifest = history.parsed_manifest
    return NetworkInfo(
        log.network_id,
        log.name,
        history.orchestrator,
        tuple(history.placement),
        history.term,
        "" if manifest is None else manifest.state_url,
        log.log_replicas,
        history.manifest,
    )


def access_of(status: orchestrator_pb2.StatusReply, graph: CompiledGraph) -> Access:
    """Returns who may use a network, according to its status."""
    return access_in(status.access) if status.HasField("access") else graph.access
