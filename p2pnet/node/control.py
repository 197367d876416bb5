"""The gRPC service on the control socket, through which this machine's user controls the node.

Roles add further methods to the same service.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import json
import math
import os
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from typing import Any

import psutil
import trio

from p2pnet.base import clock
from p2pnet.bootstrap.introduction import make_introduction
from p2pnet.bootstrap.link import SwarmLink, parse_any_link
from p2pnet.errors import CancelledByUs, MalformedError, P2PNetError, RemoteError, UsageError
from p2pnet.gossip.gossip_events import State
from p2pnet.net.multiaddr import named, parse
from p2pnet.net.network import PeerInfo
from p2pnet.net.rpc.methods import Caller, Method, served
from p2pnet.node.community.left_out import left_out
from p2pnet.node.context import NodeContext
from p2pnet.node.contribution_shell import ContributionShell
from p2pnet.node.daily_totals import DailyTotals
from p2pnet.node.discovery import DHT_TIMEOUT_S, SETTLE_S_MAX
from p2pnet.node.health import Health
from p2pnet.node.monthly_traffic import MonthlyTraffic
from p2pnet.node.nat.connectivity import Connectivity
from p2pnet.node.roles import Roles, Services
from p2pnet.records.keyspace import cid_of, name_key, network_key, vnode_key
from p2pnet.records.record import OpenRecord
from p2pnet.records.swarm_key import LACKS_LINK
from p2pnet.v1 import common_pb2, gossip_pb2, records_pb2
from p2pnet.v1 import control_pb2 as pb

KEYS_MAX = 16  # per call
CHARTER_VERSIONS_MAX = 256  # per call
EVENTS_TIMEOUT_S = 24 * 3600.0

Handler = Callable[[Any, Caller], Awaitable[Any]]


@dataclasses.dataclass
class Control:
    """The `Control` methods that need no role. Runs on the gRPC thread."""

    node: NodeContext
    roles: Roles
    contribution: ContributionShell
    health: Health
    today: DailyTotals
    traffic: MonthlyTraffic
    connectivity: Connectivity | None = None  # until the node has started, and in a client

    def services(self) -> Services:
        """The methods for the gRPC server."""
        methods = {
            **served(self._events, timeout_s=EVENTS_TIMEOUT_S),
            **served(self._info, self._leave, self._introduce, self._figures),
            **served(self._drain, self._pause, self._resume),
            **self._served_on_trio(
                self._members, self._find_network, self._where_is, self._peer, self._find_peer,
                self._get_records, self._find_providers, self._dht_stats, self._check_reach,
                self._swarm_link,
            ),
        }  # fmt: skip
        return {"Control": methods}

    async def _info(self, request: pb.InfoRequest, caller: Caller) -> pb.InfoReply:
        node, health, policy = self.node, self.health, self.node.policy()
        charter = policy.charter
        return pb.InfoReply(
            peer_id=node.keypair.peer_id,
            addrs=named(node.network.addrs(), node.keypair.peer_id),
            grpc=node.record.grpc,
            data_dir=str(node.directory),
            peers_wanted=node.discovery.joining.progress.wanted,
            peers_reached=node.discovery.joining.progress.reached,
            build=health.build,
            internal_errors=health.errors,
            last_internal_error=health.last_error,
            needs_restart=health.needs_restart,
            community=policy.community_id,
            charter=charter.signed.SerializeToString(deterministic=True) if charter else b"",
            link=str(node.link or ""),
            join_flags=node.config.join_flags,
            downloading="".join(role.downloading() for role in self.roles),
            clock_correction_ms=clock.correction_ms,
            why_refused=node.why_refused,
            is_public=not policy.is_private,
        )

    # On trio: membership and the DHT

    def _served_on_trio(self, *handlers: Handler) -> dict[str, Method]:
        def on_trio(handler: Handler) -> Handler:
            @functools.wraps(handler)
            async def call(request: Any, caller: Caller) -> Any:
                return await self.node.on_trio(handler, request, caller)

            return call

        return served(*map(on_trio, handlers))

    async def _members(self, request: pb.MembersRequest, caller: Caller) -> pb.MembersReply:
        with trio.move_on_after(max(0.0, min(request.settle_s, SETTLE_S_MAX))):
            await self.node.discovery.joining.tried.wait()
        members = self.node.gossip.members()
        # so that the caller can immediately place VNodes on any member that it sees
        self.node.peers.update(members)
        me, round_trip_s = self.node.keypair.peer_id, self.node.gossip.round_trip_s
        reasons = {}
        if self.node.policy().community_id:
            reasons = left_out(self.node)
        rows = [
            pb.MemberRow(
                state=str(member.state),
                member_record=member.member_record.signed,
                round_trip_s=round_trip_s(me, member.peer_id) or 0.0,
                left_out=reasons.get(member.peer_id),
            )
            for member in members
        ]
        return pb.MembersReply(members=rows)

    async def _peer(self, request: pb.PeerRequest, caller: Caller) -> pb.PeerReply:
        member_record = self.node.gossip.member_record_of(request.peer_id)
        if member_record is None or self.node.shuts_out(request.peer_id):
            return pb.PeerReply()
        swarm = self.node.private_swarm
        secret = "" if swarm is None else swarm.holders.key.secret
        forwarder = None if self.connectivity is None else self.connectivity.forwarder
        record = gossip_pb2.MemberRecord.FromString(member_record.signed.payload)
        if request.peer_id == self.node.keypair.peer_id:
            record.grpc_targets[:] = self.node.record.own_targets()  # not through a relay
        elif forwarder is not None and (target := await forwarder.target_for(request.peer_id)):
            record.grpc_targets.insert(0, target)
        else:
            return pb.PeerReply(member_record=member_record.signed, swarm_secret=secret)
        # unsigned: it is only for this node's user
        unsigned = common_pb2.Signed(payload=record.SerializeToString())
        return pb.PeerReply(member_record=unsigned, swarm_secret=secret)

    async def _swarm_link(self, request: pb.SwarmLinkRequest, caller: Caller) -> pb.SwarmLinkReply:
        if (swarm := self.node.private_swarm) is None:
            if request.WhichOneof("change"):
                raise UsageError(
                    "the running node is in no swarm that has a link: to change over, first stop "
                    "it with `p2pnet leave`"
                )
            return pb.SwarmLinkReply()
        if request.replace:
            swarm.replace(request.keep)
        elif request.link and isinstance(link := parse_any_link(request.link), SwarmLink):
            swarm.follow(link)
            self.node.discovery.joining.start_from(link.hints)
        if swarm.lacks_link:
            raise UsageError(LACKS_LINK)
        if request.WhichOneof("change"):
            live = (member for member in self.node.gossip.members() if member.state.live)
            await swarm.announce({each.peer_id: each.member_record.addrs for each in live})
        return pb.SwarmLinkReply(link=swarm.link().written())

    async def _find_network(
        self, request: pb.FindNetworkRequest, caller: Caller
    ) -> pb.FindNetworkReply:
        found, failed = await self._get_all([name_key(request.name), network_key(request.name)])
        records = [record.signed for part in found.values() for record in part]
        if failed and not records:
            raise failed[0]
        return pb.FindNetworkReply(records=records)

    async def _where_is(self, request: pb.WhereIsRequest, caller: Caller) -> pb.WhereIsReply:
        network_id = request.network_id
        serving = [
            member.peer_id
            for member in self.node.gossip.members()
            if member.state is State.ALIVE
            and network_id in member.member_record.capabilities.serving
        ]
        keys = {vnode: vnode_key(network_id, vnode) for vnode in request.vnodes}
        found, failed = await self._get_all(keys.values())
        if failed and not found:
            raise failed[0]
        rows = []
        for vnode in request.vnodes:
            for record in found.get(keys[vnode], [])[:1]:  # the record with the highest term
                allocation = record.content
                assert isinstance(allocation, records_pb2.Allocation)
                row = functools.partial(
                    pb.WhereIsRow,
                    vnode=vnode,
                    term=allocation.term,
                    expires_in_s=max(0.0, record.expires_in_s),
                    cid=cid_of(keys[vnode]),
                )
                rows += [row(peer_id=allocation.host, addrs=allocation.addrs, role=allocation.role)]
                rows += [row(peer_id=peer_id, role="standby") for peer_id in allocation.standbys]
        return pb.WhereIsReply(rows=rows, serving=serving)

    async def _get_all(
        self, keys: Iterable[bytes]
    ) -> tuple[dict[bytes, list[OpenRecord]], list[P2PNetError]]:
        """Looks up several keys concurrently; returns the records, and the errors."""
        found: dict[bytes, list[OpenRecord]] = {}
        failed: list[P2PNetError] = []

        async def ask(key: bytes) -> None:
            try:
                found[key] = await self.node.discovery.get(key)
            except (RemoteError, CancelledByUs) as error:  # the latter if this node is leaving
                failed.append(error)

        async with trio.open_nursery() as nursery:
            for key in keys:
                nursery.start_soon(ask, key)
        return found, failed

    async def _find_peer(self, request: pb.FindPeerRequest, caller: Caller) -> pb.FindPeerReply:
        dht = self.node.dht
        found = await self.node.discovery.query(
            lambda: dht.find_peer(request.peer_id, DHT_TIMEOUT_S)
        )
        return pb.FindPeerReply(peer=None if found is None else _to_message(found))

    async def _get_records(
        self, request: pb.GetRecordsRequest, caller: Caller
    ) -> pb.GetRecordsReply:
        keys = list(request.keys)[:KEYS_MAX]
        lists = self.node.dht.lists.known
        if request.wants_history and keys and (known := lists.under(keys[0])):
            # A version's key is its hash, so the DHT cannot have anything newer under it.
            versions = lists.history(known[0])[:CHARTER_VERSIONS_MAX]
            return pb.GetRecordsReply(history=[version.signed for version in versions])
        found, failed = await self._get_all(keys)
        if failed and not any(found.values()):
            raise failed[0]
        self.node.policy_source.adopt_stored()  # the next command must not go by an older charter
        return pb.GetRecordsReply(
            records=[
                records_pb2.HeldRecord(record=record.signed, age_ms=round(record.age_s * 1000))
                for key in keys
                for record in found.get(key, ())
            ]
        )

    async def _find_providers(
        self, request: pb.FindProvidersRequest, caller: Caller
    ) -> pb.FindProvidersReply:
        dht = self.node.dht
        found = await self.node.discovery.query(lambda: dht.providers(request.key, DHT_TIMEOUT_S))
        return pb.FindProvidersReply(peers=map(_to_message, found))

    async def _dht_stats(self, request: pb.DhtStatsRequest, caller: Caller) -> pb.DhtStatsReply:
        with trio.move_on_after(SETTLE_S_MAX):
            await self.node.discovery.joining.tried.wait()
        return pb.DhtStatsReply(json=json.dumps(self.node.dht.stats()))

    async def _check_reach(
        self, request: pb.CheckReachRequest, caller: Caller
    ) -> pb.CheckReachReply:
        reply = pb.CheckReachReply(bootstrap=self.node.config.bootstrap_sources)
        if self.connectivity is not None:
            reply.MergeFrom(await self.connectivity.check())
        return reply

    # On the gRPC thread

    async def _drain(self, request: pb.DrainRequest, caller: Caller) -> pb.DrainReply:
        drained = await (await self.contribution.drainer()).drain()
        return pb.DrainReply(json=json.dumps(dataclasses.asdict(drained)))

    async def _pause(self, request: pb.PauseRequest, caller: Caller) -> pb.PauseReply:
        if not 0 <= request.for_s < math.inf:
            raise MalformedError("a pause must last a finite, non-negative number of seconds")
        drained = await self.contribution.pause(request.for_s or math.inf)
        return pb.PauseReply(json=json.dumps(dataclasses.asdict(drained)))

    async def _resume(self, request: pb.ResumeRequest, caller: Caller) -> pb.ResumeReply:
        return pb.ResumeReply(still_paused=await self.contribution.resume())

    async def _leave(self, request: pb.LeaveRequest, caller: Caller) -> pb.LeaveReply:
        self.node.trio_token.run_sync_soon(self.node.stop.set)
        return pb.LeaveReply(pid=os.getpid(), created_at=psutil.Process().create_time())

    async def _events(
        self, request: pb.EventsRequest, caller: Caller
    ) -> AsyncGenerator[pb.EventReply, None]:
        if request.follow:
            async for line in self.node.events.follow(request.since):
                yield pb.EventReply(json=line)
        else:
            for kept in self.node.events.kept(request.since):
                yield pb.EventReply(json=kept.line)

    async def _introduce(self, request: pb.IntroduceRequest, caller: Caller) -> pb.IntroduceReply:
        introduction = make_introduction(
            self.node.keypair,
            name=request.name,
            addrs=[addr for addr in self.node.network.addrs() if not parse(addr).peer_id],
            kad_protocol=self.node.config.kad_protocol,
            valid_s=request.valid_s,
            wall_ms=clock.wall_ms(),
        )
        return pb.IntroduceReply(introduction=introduction)

    async def _figures(self, request: pb.FiguresRequest, caller: Caller) -> pb.FiguresReply:
        events, decided = self.node.events.figures()
        dht, today, trio_tasks = await self.node.on_trio(self._trio_figures)
        known = {name: value for name, value in dht.items() if value is not None}
        figures = pb.FiguresReply(events=events, decided=decided, dht=known, today=today)
        figures.tasks = trio_tasks + len(asyncio.all_tasks())
        figures.allocated_blocks = sys.getallocatedblocks()
        figures.traffic.CopyFrom(self.traffic.figures())
        self.contribution.report(figures)
        for role in self.roles:
            role.report(figures)
        return figures

    async def _trio_figures(self) -> tuple[Mapping[str, float | None], Mapping[str, float], int]:
        tasks = trio.lowlevel.current_statistics().tasks_living
        return self.node.dht.stats(), self.today.figures(), tasks


def _to_message(peer: PeerInfo) -> pb.PeerAddrs:
    return pb.PeerAddrs(peer_id=peer.peer_id, addrs=peer.addrs)
