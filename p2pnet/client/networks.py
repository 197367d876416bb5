"""Looks up networks, their orchestrators and their hosts.

A network's record in the DHT names its last known orchestrator, which may have been replaced since.
`find_orchestrator` asks peers for the current one. It is the only place in the client that follows
redirects.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, short
from p2pnet.base.tasks import ask_each
from p2pnet.client.connection import Connection
from p2pnet.client.inference.held_release import held_log
from p2pnet.client.inference.recipients import Recipients
from p2pnet.client.replicated_logs import QUERIED_MAX, ReplicatedLog, find_logs, read_replicated_log
from p2pnet.client.signed_lists import find as find_lists
from p2pnet.client.signed_lists import released
from p2pnet.errors import (
    NotFoundError,
    P2PNetError,
    RefusedError,
    RemoteError,
    UnreachableError,
    UsageError,
)
from p2pnet.graph.community_presets import check_found
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.refusals import CLOSED
from p2pnet.log.entries import access_in
from p2pnet.log.history import History
from p2pnet.log.trusted_nodes import on_former_nodes, why_not_run
from p2pnet.records.access import Access
from p2pnet.records.charter import is_release
from p2pnet.records.community import Community
from p2pnet.records.manifest import grants, is_network_id, open_manifest
from p2pnet.records.release_numbers import identity_of, number_in
from p2pnet.records.service import Service
from p2pnet.v1 import common_pb2, control_pb2, gossip_pb2, orchestrator_pb2, pnode_pb2, records_pb2

logger = logging.getLogger(__name__)

ASK_LEASE_S = 3.0
DESCRIBE_TIMEOUT_S = 5.0
HOSTS_ASKED = 8
COMMUNITIES_ASKED = 4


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


async def find(connection: Connection, name: str) -> NetworkInfo:
    """Finds a network by name or id, or a release by its charter's id or its community's name.

    Those mean the current release, or with @vNUMBER or @STEP that one. The id of a network that has
    moved to other trusted nodes means its successor.

    Raises:
        NotFoundError: there is no such network, or the release was pruned.
        UsageError: several networks have that name, or several releases that step.
        UnreachableError: no trusted node of the community is up.
    """
    community = await connection.community()
    if community is not None and (named := community.release_named(name)):
        return await _held_or_found(connection, community, named)
    found = await look_up(connection, name)
    # A charter comes before names, since anybody can name a network after its id.
    if (found is None or found.network_id != name) and (
        decided := await released(connection, name)
    ):
        found = await _running(connection, *decided)
    if community is None:
        await _check_namesakes(connection, name, found)
    elif found is None and is_network_id(name):
        found = await _successor(connection, name)
    if found is None:
        await check_not_ended(connection, name)
        if community is not None:
            await Recipients(connection, community).check_any_is_up()
        model, _, step = name.rpartition("@")
        if (step.isdecimal() or number_in(step)) and model and not is_network_id(model):
            raise NotFoundError(
                f"{'@' + step if number_in(step) else '--step'} chooses a release, so name the "
                "model by its community's name or its charter's id"
            )
        # DHT keys are exact names, so try only a few likely spellings.
        for near in dict.fromkeys((name.strip(), name.lower(), name.capitalize())):
            if near != name and await _records(connection, near):
                raise NotFoundError(
                    f"there is no network {name!r} in this swarm, but one named {near!r}"
                )
        advice = "submit one with `p2pnet submit SPEC`"
        if community is not None and community.release is not None:
            advice = f"use {community.name!r} for the community's latest release"
        raise NotFoundError(
            f"there is no network {name!r} in this swarm: check the name, or {advice}"
        )
    return found


async def _successor(connection: Connection, network_id: str) -> NetworkInfo | None:
    """Finds the network that continues an ended one, whose id a charter may still have."""
    ended = await look_up(connection, network_id, ended=True)
    found = None if ended is None else await look_up(connection, ended.name)
    return found if found is not None and network_id in found.lineage else None


async def _running(
    connection: Connection, charter: Service, release: records_pb2.Release, named: str
) -> NetworkInfo | None:
    """Finds the network of a release, given the results of `released`."""
    found = await find_release(connection, release, Community.of(charter))
    assert charter.charter is not None
    if identity_of(release) != identity_of(charter.charter.release):
        await _check_not_pruned(connection, charter, release, named, found)
    return None if found is None else replace(found, charter=named, release=release)


async def _check_not_pruned(
    connection: Connection,
    charter: Service,
    release: records_pb2.Release,
    named: str,
    found: NetworkInfo | None,
) -> None:
    """Raises NotFoundError if a superseded release is gone. Its DHT records may outlive it."""
    title = f"{charter.name}@{named.partition('@')[2]}"
    network_id = release.network_id if found is None else found.network_id
    for log in (await find_logs(connection, release.name, closed=True)).values():
        if log.network_id == network_id or (found is None and await _was(connection, log, release)):
            raise NotFoundError(
                f"{title} was pruned, so its weights are deleted: `p2pnet releases` lists the "
                "releases that are kept"
            )
    if found is None and (community := await connection.community()) is not None:
        await Recipients(connection, community).check_any_is_up()
        await check_not_ended(connection, release.name)
        raise NotFoundError(
            f"{title} was pruned, or none of the online trusted nodes has it: `p2pnet releases` "
            "lists the releases that are kept"
        )


async def _was(connection: Connection, log: ReplicatedLog, release: records_pb2.Release) -> bool:
    manifest = (await read_replicated_log(connection, log)).manifest
    return manifest is not None and is_release(release, manifest)


async def _held_or_found(connection: Connection, community: Community, named: str) -> NetworkInfo:
    """Like `_community_release`, but the release that the user's node holds is always found."""
    log = await held_log(connection, community)
    if log is None or log.genesis is None or community.release is None:
        return await _community_release(connection, community, named)
    replicated = ReplicatedLog(log.network_id, community.release.name, log.log_replicas, (), ())
    held = replace(
        _info_of(replicated, log), charter=community.community_id, release=community.release
    )
    try:
        if named == community.community_id:
            await Recipients(connection, community).check_any_is_up()
        found = await _community_release(connection, community, named)
    except RemoteError:
        if named == community.community_id:
            found = held
        elif (decided := await released(connection, named)) and decided[1] == held.release:
            found = replace(held, charter=decided[2])
        else:
            raise
    is_held = found.network_id == held.network_id
    return replace(found, held_graph=log.genesis.graph) if is_held else found


async def _community_release(
    connection: Connection, community: Community, named: str
) -> NetworkInfo:
    """Finds a release of the user's community; see `released`. Errors say what to do instead."""
    check_found(community)
    try:
        decided = await released(connection, named)
    except NotFoundError:
        if community.release is not None:
            raise
        names = ", ".join(str(row["name"]) for row in await list_networks(connection))
        advice = f"use {names}" if names else "a governor can add a model with `p2pnet import`"
        raise NotFoundError(
            f"{community.name} means its community's latest release, and there is none yet: until "
            f"the governors decide on `p2pnet propose --release STEP`, {advice}"
        ) from None
    if decided is None or (found := await _running(connection, *decided)) is None:
        await Recipients(connection, community).check_any_is_up()
        raise UnreachableError(
            f"the release of {community.name} is not running on its trusted nodes: try again in a "
            "minute; if they were changed, a governor must run `p2pnet charter migrate`"
        )
    return found


async def _check_namesakes(connection: Connection, name: str, found: NetworkInfo | None) -> None:
    """Tells a user outside any community that members belong to one with this name.

    The name cannot mean that community's release: only a link or an id authenticates a charter.
    """
    joined = Counter(m.capabilities.community for m in await connection.live_member_records())
    for charter_id, _ in joined.most_common(COMMUNITIES_ASKED):
        charter = None
        with suppress(RemoteError):
            if is_network_id(charter_id):
                charter = (await find_lists(connection, charter_id)).newest(charter_id).service
        if charter is None or charter.name != name.partition("@")[0]:
            continue
        advice = f"for the release of the community {charter.name}, give its link as --bootstrap"
        if found is None:
            raise NotFoundError(f"there is no network {name!r} in this swarm: {advice}")
        logger.warning("%s is a network that anybody may have submitted: %s", name, advice)
        return


async def find_release(
    connection: Connection, release: records_pb2.Release, community: Community | None
) -> NetworkInfo | None:
    """Finds the network of a release. In a community, its id changes with the trusted nodes."""
    if community is None:
        return await look_up(connection, release.network_id)

    def runs_it(info: NetworkInfo) -> bool:
        return info.manifest is not None and community.runs_release(info.manifest, release)

    if recorded := list(filter(runs_it, await _records(connection, release.name))):
        return max(recorded, key=lambda info: (info.network_id, info.term))
    found = await look_up(connection, release.name)  # it may have no orchestrator at present
    return found if found is not None and runs_it(found) else None


async def look_up(connection: Connection, name: str, *, ended: bool = False) -> NetworkInfo | None:
    """Finds a network by name or id, or returns None.

    A network that has no orchestrator at present is found through its log replicas. In a community
    only its own networks are found. Of several, one on the current trusted nodes wins, and then the
    newest. Those on former trusted nodes have ended, and are found only with `ended`.
    """
    community = await connection.community()
    found: dict[str, NetworkInfo] = {}
    for info in await _records(connection, name):
        known = found.get(info.network_id)
        if known is None or known.term < info.term:
            found[info.network_id] = info
    is_found = any(runs_in(community, info) for info in found.values())
    for log in () if is_found else (await find_logs(connection, name)).values():
        with suppress(RemoteError):
            info = _info_of(log, await read_replicated_log(connection, log))
            if belongs_to(community, info):
                found[log.network_id] = info
    if community is not None:
        running = [info for info in found.values() if runs_in(community, info)]
        return max(running or (found.values() if ended else ()), key=_age, default=None)
    if len(found) > 1:
        ids = ", ".join(sorted(found))
        raise UsageError(f"several networks are named {name!r}: use an id instead, one of {ids}")
    return next(iter(found.values()), None)


async def check_not_ended(connection: Connection, name: str) -> None:
    """Raises UsageError if a name has only an ended network, or the charter is still unknown."""
    if (community := await connection.community()) is not None:
        check_found(community)
        ended = await look_up(connection, name, ended=True)
        if ended is None or runs_in(community, ended):
            return
        if not await _has_cancelled_successor(connection, community, ended):
            raise UsageError(on_former_nodes(ended.name))


async def _has_cancelled_successor(
    connection: Connection, community: Community, ended: NetworkInfo
) -> bool:
    """Whether an ended network's name is free again. Its own log is never closed."""
    for log in (await find_logs(connection, ended.name, closed=True)).values():
        with suppress(RemoteError):
            info = _info_of(log, await read_replicated_log(connection, log))
            if belongs_to(community, info) and ended.network_id in info.lineage[1:]:
                return True
    return False


def belongs_to(community: Community | None, network: NetworkInfo) -> bool:
    """Whether a network is the community's; outside of one, every network counts."""
    manifest = network.manifest
    return community is None or (manifest is not None and not community.why_excluded(manifest))


def runs_in(community: Community | None, network: NetworkInfo) -> bool:
    """Like `belongs_to`, for a network that has not ended."""
    manifest = network.manifest
    return community is None or (manifest is not None and not why_not_run(community, manifest))


def _age(network: NetworkInfo) -> tuple[int, int, str]:
    """Orders a community's networks from the oldest to the newest."""
    assert network.manifest is not None
    manifest = records_pb2.Manifest.FromString(network.manifest.payload)
    return manifest.generation, manifest.created_at_ms, network.network_id


async def _eligible_hosts(connection: Connection) -> list[gossip_pb2.Advert]:
    """The member records of the live hosts; in a community, of those that may compute for it."""
    community, now_ms = await connection.community(), wall_ms()
    return [
        record
        for record in await connection.hosting_member_records()
        if community is None
        or community.may_compute(record.peer_id, record.capabilities.credentials, now_ms)
    ]


async def list_networks(connection: Connection) -> list[dict[str, Any]]:
    """Lists the networks that members host or replicate the log of, sorted by name.

    In a large swarm, only the busiest members are asked.
    """
    members = await _eligible_hosts(connection)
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
        records = [network, *await _records(connection, network.network_id)]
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


async def _records(connection: Connection, name: str) -> list[NetworkInfo]:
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
    community = await connection.community() if infos else None
    return [info for info in infos if belongs_to(community, info)]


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


def _info_of(log: ReplicatedLog, history: History) -> NetworkInfo:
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
