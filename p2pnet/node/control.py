"""The service on the control socket, through which this machine's user controls the node."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import json
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, TypeVar

import trio

from p2pnet.base.clock import wall_ms
from p2pnet.base.datadir import DataDir
from p2pnet.base.units import format_size
from p2pnet.bootstrap.introduction import make_introduction
from p2pnet.errors import (
    CancelledByUs,
    MalformedError,
    NotFoundError,
    P2PNetError,
    RemoteError,
    ResourceError,
    UnreachableError,
)
from p2pnet.features.governance.service_file import to_json
from p2pnet.gossip.gossip_events import State
from p2pnet.graph.compiler import from_json
from p2pnet.graph.draft import BATCH_MAX
from p2pnet.hops.peers import MemberView
from p2pnet.log.cache import open_log
from p2pnet.net.multiaddr import named, parse
from p2pnet.net.network import PeerInfo
from p2pnet.net.rpc.server import Caller, Method, served
from p2pnet.node.peers import view_of
from p2pnet.orchestrator.placement.report import plan_json
from p2pnet.records.keyspace import cid_of, name_key, network_key, vnode_key
from p2pnet.records.manifest import check_network_id
from p2pnet.records.record import OpenRecord
from p2pnet.v1 import common_pb2, gossip_pb2, records_pb2
from p2pnet.v1 import control_pb2 as pb

if TYPE_CHECKING:
    from p2pnet.node.pnode import PNode

SETTLE_S_MAX = 10.0
TRIES = 3
RETRY_S = 1.0
DHT_TIMEOUT_S = 10.0
GET_TIMEOUT_S = 25.0
LOG_BYTES_MAX = 60 << 20
KEYS_MAX = 16  # per call
_CROSSING_S = 20.0
EVENTS_TIMEOUT_S = 24 * 3600.0
NEIGHBOUR_TIMEOUT_S = 24 * 3600.0  # then the gateway reconnects
BREAK_TIMEOUT_S = 600.0
DRAIN_TIMEOUT_S = 60.0
PLAN_TIMEOUT_S = 60.0

T = TypeVar("T")
Handler = Callable[[Any, Caller], Awaitable[Any]]


class Control:
    """The service `Control` of a node. Runs on the gRPC thread."""

    def __init__(self, node: PNode) -> None:
        self._node = node

    def services(self) -> dict[str, Mapping[str, Method]]:
        """The methods for the gRPC server."""
        methods = {
            **served(self._events, timeout_s=EVENTS_TIMEOUT_S),
            **served(self._neighbour, timeout_s=NEIGHBOUR_TIMEOUT_S),
            **served(self._plan, timeout_s=PLAN_TIMEOUT_S),
            **served(self._drain, self._pause, self._resume, timeout_s=DRAIN_TIMEOUT_S),
            **served(self._break, timeout_s=BREAK_TIMEOUT_S),
            **self._crossing(
                self._members, self._find_network, self._where_is, self._peer, self._find_peer,
                self._get_records, self._find_providers, self._dht_stats, self._service,
                self._check_reach,
            ),
            **served(
                self._info, self._read_log, self._trace, self._leave, self._answer_neighbour,
                self._introduce, self._figures,
            ),
        }  # fmt: skip
        return {"Control": methods}

    async def _info(self, request: pb.InfoRequest, caller: Caller) -> pb.InfoReply:
        return pb.InfoReply(
            peer_id=self._node.keypair.peer_id,
            addrs=named(self._node.network.addrs(), self._node.keypair.peer_id),
            grpc=self._node.grpc,
            data_dir=str(DataDir(self._node.config.data_dir).path),
            peers_wanted=self._node.finder.joining.progress.wanted,
            peers_reached=self._node.finder.joining.progress.reached,
            build=self._node.health.build,
            internal_errors=self._node.health.errors,
            last_internal_error=self._node.health.last_error,
            needs_restart=self._node.health.needs_restart,
        )

    # On trio: membership and the DHT

    def _crossing(self, *handlers: Handler) -> dict[str, Method]:
        """Methods whose handlers run on the trio thread."""

        def crossing(handler: Handler) -> Handler:
            @functools.wraps(handler)
            async def crossed(request: Any, caller: Caller) -> Any:
                return await self._on_trio(handler, request, caller)

            return crossed

        return served(*map(crossing, handlers))

    async def _members(self, request: pb.MembersRequest, caller: Caller) -> pb.MembersReply:
        with trio.move_on_after(max(0.0, min(request.settle_s, SETTLE_S_MAX))):
            await self._node.finder.joining.tried.wait()
        members = self._node.gossip.members()
        self._node.peers.update(members)  # whoever is told of a member may place on it from now on
        me, round_trip_s = self._node.keypair.peer_id, self._node.gossip.round_trip_s
        rows = [
            pb.MemberRow(
                state=str(member.state),
                advert=member.member_record.signed,
                round_trip_s=round_trip_s(me, member.peer_id) or 0.0,
            )
            for member in members
        ]
        return pb.MembersReply(members=rows)

    async def _peer(self, request: pb.PeerRequest, caller: Caller) -> pb.PeerReply:
        member_record = self._node.gossip.member_record_of(request.peer_id)
        if member_record is None or not (door := await self._node.door(request.peer_id)):
            return pb.PeerReply(advert=None if member_record is None else member_record.signed)
        said = gossip_pb2.Advert.FromString(member_record.signed.payload)
        said.grpc_targets.insert(0, door)
        by_us = common_pb2.Signed(payload=said.SerializeToString())  # for this node's user
        return pb.PeerReply(advert=by_us)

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
            for member in self._node.gossip.members()
            if member.state is State.ALIVE
            and network_id in member.member_record.capabilities.serving
        ]
        keys = {vnode: vnode_key(network_id, vnode) for vnode in request.vnodes}
        found, failed = await self._get_all(keys.values())
        if failed and not found:
            raise failed[0]
        rows = []
        for vnode in request.vnodes:
            for record in found.get(keys[vnode], [])[:1]:  # the newest epoch's
                allocation = record.content
                assert isinstance(allocation, records_pb2.Allocation)
                host = pb.WhereIsRow(
                    vnode=vnode,
                    peer_id=allocation.host,
                    addrs=allocation.addrs,
                    epoch=allocation.epoch,
                    role=allocation.role,
                    expires_in_s=max(0.0, record.expires_in_s),
                    cid=cid_of(keys[vnode]),
                )
                rows.append(host)
                for peer_id in allocation.standbys:
                    row = pb.WhereIsRow()
                    row.CopyFrom(host)
                    row.peer_id, row.role = peer_id, "standby"
                    del row.addrs[:]
                    rows.append(row)
        return pb.WhereIsReply(rows=rows, serving=serving)

    async def _get_all(
        self, keys: Iterable[bytes]
    ) -> tuple[dict[bytes, list[OpenRecord]], list[P2PNetError]]:
        """Looks up several keys concurrently; returns the records, and the errors."""
        found: dict[bytes, list[OpenRecord]] = {}
        failed: list[P2PNetError] = []

        async def ask(key: bytes) -> None:
            try:
                found[key] = await self._get(key)
            except (RemoteError, CancelledByUs) as error:  # or this node is leaving
                failed.append(error)

        async with trio.open_nursery() as nursery:
            for key in keys:
                nursery.start_soon(ask, key)
        return found, failed

    async def _get(self, key: bytes) -> list[OpenRecord]:
        return await self._ask_dht(lambda: self._node.dht.get(key, DHT_TIMEOUT_S))

    async def _find_peer(self, request: pb.FindPeerRequest, caller: Caller) -> pb.FindPeerReply:
        dht = self._node.dht
        found = await self._ask_dht(lambda: dht.find_peer(request.peer_id, DHT_TIMEOUT_S))
        return pb.FindPeerReply(peer=None if found is None else _to_message(found))

    async def _get_records(
        self, request: pb.GetRecordsRequest, caller: Caller
    ) -> pb.GetRecordsReply:
        keys = list(request.keys)[:KEYS_MAX]
        found, failed = await self._get_all(keys)
        if failed and not any(found.values()):
            raise failed[0]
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
        dht = self._node.dht
        found = await self._ask_dht(lambda: dht.providers(request.key, DHT_TIMEOUT_S))
        return pb.FindProvidersReply(peers=map(_to_message, found))

    async def _dht_stats(self, request: pb.DhtStatsRequest, caller: Caller) -> pb.DhtStatsReply:
        with trio.move_on_after(SETTLE_S_MAX):
            await self._node.finder.joining.tried.wait()
        return pb.DhtStatsReply(json=json.dumps(self._node.dht.stats()))

    async def _check_reach(
        self, request: pb.CheckReachRequest, caller: Caller
    ) -> pb.CheckReachReply:
        reply = pb.CheckReachReply(bootstrap=self._node.config.bootstrap_sources)
        if self._node.connectivity is not None:
            reply.MergeFrom(await self._node.connectivity.check())
        return reply

    async def _ask_dht(self, ask: Callable[[], Awaitable[T]]) -> T:
        """Asks the DHT, with retries. Times out before the caller does."""
        with trio.move_on_after(GET_TIMEOUT_S):
            return await self._try_to_ask(ask)
        raise UnreachableError("the DHT did not answer in time: try again in a moment")

    async def _try_to_ask(self, ask: Callable[[], Awaitable[T]]) -> T:
        await self._settle()
        for _ in range(TRIES - 1):
            try:
                return await ask()
            except UnreachableError:  # the swarm is busy, or has just lost many peers
                await trio.sleep(RETRY_S)
                self._node.finder.joining.refresh()
        return await ask()

    async def _service(self, request: pb.ServiceRequest, caller: Caller) -> pb.ServiceReply:
        if not request.HasField("publish"):
            return pb.ServiceReply(json=json.dumps(self._node.scope.describe()))
        published = await self._ask_dht(lambda: self._node.scope.publish(request.publish))
        return pb.ServiceReply(json=json.dumps(to_json(published)))

    # On the gRPC thread

    async def _drain(self, request: pb.DrainRequest, caller: Caller) -> pb.DrainReply:
        return pb.DrainReply(json=json.dumps(dataclasses.asdict(await self._node.draining.drain())))

    async def _pause(self, request: pb.PauseRequest, caller: Caller) -> pb.PauseReply:
        if not 0 <= request.for_s < math.inf:
            raise MalformedError("a pause lasts a number of seconds, or until it is ended")
        drained = await self._node.lending.pause(request.for_s or math.inf)
        return pb.PauseReply(json=json.dumps(dataclasses.asdict(drained)))

    async def _resume(self, request: pb.ResumeRequest, caller: Caller) -> pb.ResumeReply:
        await self._node.lending.resume()
        return pb.ResumeReply()

    async def _plan(self, request: pb.PlanRequest, caller: Caller) -> pb.PlanReply:
        graph = from_json(request.graph)
        if not 1 <= request.batch_size <= BATCH_MAX:
            raise MalformedError(f"a batch must have 1 to {BATCH_MAX} samples")
        me = self._node.keypair.peer_id
        plan = functools.partial(
            plan_json, batch_size=request.batch_size, step_s=request.step_s, me=me
        )
        members = await self._on_trio(self._views)
        found = await asyncio.to_thread(plan, graph, members)  # may take seconds
        return pb.PlanReply(json=json.dumps(found))

    async def _views(self) -> list[MemberView]:
        await self._settle()
        return [view_of(member) for member in self._node.gossip.members()]

    async def _settle(self) -> None:
        node, joining = self._node, self._node.finder.joining
        with trio.move_on_after(SETTLE_S_MAX):
            await joining.tried.wait()
        if node.config.client and not any(it.state.live for it in node.gossip.members()):
            raise UnreachableError(
                f"none of the {joining.progress.wanted} bootstrap peers can be reached: check "
                "their addresses and this machine's connection"
            )

    async def _leave(self, request: pb.LeaveRequest, caller: Caller) -> pb.LeaveReply:
        self._node.begin_to_leave()
        return pb.LeaveReply()

    async def _events(
        self, request: pb.EventsRequest, caller: Caller
    ) -> AsyncGenerator[pb.EventReply, None]:
        if request.follow:
            async for line in self._node.events.follow(request.since):
                yield pb.EventReply(json=line)
        else:
            for kept in self._node.events.kept(request.since):
                yield pb.EventReply(json=kept.line)

    async def _neighbour(
        self, request: pb.NeighbourRequest, caller: Caller
    ) -> AsyncGenerator[pb.NeighbourCall, None]:
        async with aclosing(self._node.roles.gateways.attach(request.kind)) as calls:
            async for call in calls:
                yield call

    async def _answer_neighbour(
        self, request: pb.NeighbourAnswer, caller: Caller
    ) -> pb.NeighbourAnswerReply:
        self._node.roles.gateways.answer(request)
        return pb.NeighbourAnswerReply()

    async def _introduce(self, request: pb.IntroduceRequest, caller: Caller) -> pb.IntroduceReply:
        introduction = make_introduction(
            self._node.keypair,
            name=request.name,
            addrs=[addr for addr in self._node.network.addrs() if not parse(addr).peer_id],
            kad_protocol=self._node.config.kad_protocol,
            valid_s=request.valid_s,
            wall_ms=wall_ms(),
        )
        return pb.IntroduceReply(introduction=introduction)

    async def _read_log(self, request: pb.LogRequest, caller: Caller) -> pb.LogReply:
        check_network_id(request.network_id)
        records = await self._on_trio(self._get, network_key(request.network_id))
        for record in records:
            if isinstance(record.content, records_pb2.NetworkRecord):
                break
        else:
            raise NotFoundError(
                f"the DHT has no record of the log of network {request.network_id}: these records "
                "expire some time after its last orchestrator is gone"
            )
        log = open_log(
            self._node.peers,
            request.network_id,
            record.content.manifest,
            log_replicas=record.content.keepers,
        )
        try:
            reply = pb.LogReply(entries=await log.read())
        finally:
            await log.close()
        if reply.ByteSize() > LOG_BYTES_MAX:
            raise ResourceError(f"the log is too large to show: {format_size(reply.ByteSize())}")
        return reply

    async def _trace(self, request: pb.TraceRequest, caller: Caller) -> pb.TraceReply:
        check_network_id(request.network_id)
        return await self._node.roles.tracing.gather(request.network_id)

    async def _figures(self, request: pb.FiguresRequest, caller: Caller) -> pb.FiguresReply:
        events, decided = self._node.events.figures()
        dht, today = await self._on_trio(self._dht_and_today)
        known = {name: value for name, value in dht.items() if value is not None}
        sent = [
            pb.SentFigure(network_id=network_id, network=it.network, size_bytes=it.size_bytes)
            for network_id, it in self._node.roles.host.traffic.networks.items()
        ]
        return pb.FiguresReply(
            events=events,
            decided=decided,
            dht=known,
            sent=sent,
            today=today,
            hosted=self._node.roles.host.working_for(),
        )

    async def _dht_and_today(
        self,
    ) -> tuple[Mapping[str, int | float | None], Mapping[str, float]]:
        return self._node.dht.stats(), self._node.today.figures()

    async def _break(self, request: pb.BreakRequest, caller: Caller) -> pb.BreakReply:
        if request.point == "forget-locations" and self._node.roles.faults.enabled:
            self._node.roles.host.forget_locations()
            return pb.BreakReply(hit=True)
        if request.point == "lie":
            self._node.roles.faults.tell(request.vnode, request.step)
            return pb.BreakReply(hit=True)
        step = await self._node.roles.faults.stop_at(request.point, request.vnode, request.step)
        return pb.BreakReply(hit=True, step=step)

    async def _on_trio(self, async_fn: Callable[..., Any], *args: Any) -> Any:
        return await self._node.bridge.to_trio(
            async_fn, *args, timeout_s=_CROSSING_S + DHT_TIMEOUT_S
        )


def _to_message(peer: PeerInfo) -> pb.PeerAddrs:
    return pb.PeerAddrs(peer_id=peer.peer_id, addrs=peer.addrs)
