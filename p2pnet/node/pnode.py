"""A PNode (physical node): its components, how it starts, and how it leaves. Start reading here.

    trio thread      libp2p ── gossip ── DHT         connections, membership, records
    bridge           ─────────────────────────
    asyncio thread   gRPC                            calls between nodes
                       Roles                         host VNodes, orchestrate networks, store data
                       Control (a Unix socket)       serves this machine's user
    compute workers  torch                           loaded only with a VNode

`run_node` is a node's life cycle. `node.context` builds the components that every node has, and
`node.roles` loads the rest. From here, read `gossip.membership` for failure detection,
`orchestrator.controller` for placement and recovery, and `vnode.training.step` for a training step.

A short-lived client runs the same code, but does not listen, join the membership or serve peers.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import Any

import trio

from p2pnet.base.datadir import DataDir
from p2pnet.base.keys import short
from p2pnet.base.units import CPU
from p2pnet.errors import P2PNetError
from p2pnet.net import identity
from p2pnet.net.bridge import open_bridge
from p2pnet.net.libp2p import open_network
from p2pnet.net.multiaddr import named, parse
from p2pnet.net.rpc.server import RpcServer
from p2pnet.node.bandwidth_probe import BandwidthProbe
from p2pnet.node.clock_check import watch_clock
from p2pnet.node.closed_swarm import ClosedSwarm, Revocations
from p2pnet.node.community.community_shell import CommunityShell
from p2pnet.node.context import NodeContext
from p2pnet.node.contribution_shell import ContributionShell
from p2pnet.node.control import Control
from p2pnet.node.daily_totals import DailyTotals
from p2pnet.node.event_bus import EventBus
from p2pnet.node.hardware import detect_resources
from p2pnet.node.health import Health
from p2pnet.node.local_record import hosts_of
from p2pnet.node.member_watcher import MemberWatcher
from p2pnet.node.monthly_traffic import MonthlyTraffic
from p2pnet.node.nat.connectivity import Connectivity
from p2pnet.node.nat.direct_routes import DirectRoutes
from p2pnet.node.node_config import NodeConfig, NodeInfo, NodeListener
from p2pnet.node.persistence import Ports
from p2pnet.node.policy_source import load_source
from p2pnet.node.private_swarm import PrivateSwarm, load_or_create_key
from p2pnet.node.roles import Drainer, Roles, Services
from p2pnet.node.timings import DRAIN_TIMEOUT_S
from p2pnet.node.torch_check import why_cannot_compute
from p2pnet.records.swarm_key import LinkHolders

logger = logging.getLogger(__name__)

MAINTENANCE_EVERY_S = 1.0
ADDRS_EVERY = 3  # rounds of maintenance, since listing the interfaces takes a millisecond
AGREE_WAIT_S = 3.0
GOODBYE_TIMEOUT_S = 2.0
STOP_TIMEOUT_S = 5.0
SHUTDOWN_GRACE_S = 0.5
NODE_START_S = 120.0  # for each step; a busy machine leaves a node little time


async def run_node(
    config: NodeConfig, listener: NodeListener, stop: trio.Event
) -> NodeConfig | None:
    """Runs a node until `stop` is set or its user tells it to leave, then drains and leaves.

    Returns the configuration with which its user wants it to run again, if any.

    Raises:
        ResourceError: the data dir or a port is in use, the disk is full, or the requested GPU
            cannot be used.
        UsageError: the configuration is invalid, or needs something that is not installed.
    """
    link = config.community
    make_source = load_source(config.service, link.community_id if link else "")
    async with AsyncExitStack() as stack:
        data = DataDir(config.data_dir)
        data.open()
        stack.callback(data.close)
        keypair = identity.load_or_create(data.path / "identity")
        closed = ClosedSwarm(keypair.peer_id, config.members, config.authorities)
        holders = None
        if config.has_swarm_link:
            closed.admission = holders = LinkHolders(keypair.peer_id, load_or_create_key(data.path))
        closed.awaits_community = link is not None and not config.client
        closed.check_own(config.credentials)
        resources = await detect_resources(config)
        ports = Ports(data.path / "ports")
        network = await stack.enter_async_context(
            open_network(
                keypair,
                listen=[await ports.reuse(addr, addr) for addr in config.listen],
                announce=config.announce,
                admits=closed.admits,
                refuses=closed.refuses,
                credentials=config.credentials,
                membership=closed,
                reports_refusals=not config.client,
            )
        )
        bridge = await stack.enter_async_context(open_bridge())
        events_file = None if config.client else data.path / "events.jsonl"
        events = EventBus(events_file, on_event=listener.event)
        stack.callback(events.close)
        context = NodeContext(
            config, stop, data, keypair, resources, network, bridge, events, make_source, holders
        )
        stack.enter_context(context.cleanup)
        node = PNode(context, listener, closed, stack)
        if not config.client:
            await node.listen(ports)
        await bridge.to_asyncio(node.serve_user, timeout_s=NODE_START_S)
        async with trio.open_nursery() as nursery:
            await node.start(nursery)
            await stop.wait()
            await node.leave()
            nursery.cancel_scope.cancel()
    return context.next_config


class PNode:
    """Connects a node's components. `stack` closes them, in reverse order."""

    def __init__(
        self, node: NodeContext, listener: NodeListener, closed: ClosedSwarm, stack: AsyncExitStack
    ) -> None:
        self._node, self._config, self._listener, self._closed = node, node.config, listener, closed
        self._connectivity: Connectivity | None = None
        self._revocations = Revocations(node.dht, node.config.authorities)
        closed.revoked = self._revocations.revoked
        self._control_server = RpcServer()
        self._peer_server = RpcServer(
            node.certificate,
            causality=node.events.causality,
            admits=closed.admits,
            refuses=closed.refuses,
            peer_id=node.keypair.peer_id,
        )
        self._roles = roles = Roles(node, self._serve)
        node.gate.has_runtime = lambda: roles.has_runtime
        self._probe = BandwidthProbe(node, lambda: any(role.is_in_rounds() for role in roles))
        self._watcher = MemberWatcher(node, closed, roles)
        self._contribution = ContributionShell(node, roles, listener.pause_changed)
        self._health = Health(self._contribution.broken)
        self._today = DailyTotals(
            node.directory / "today",
            self._totals,
            lambda: node.record.accepts_vnodes,
            lambda: sum(role.stored_bytes() for role in roles),
        )
        self._traffic = MonthlyTraffic(
            node.directory / "traffic", node.config.monthly_traffic_bytes
        )
        self._control = Control(
            node, roles, self._contribution, self._health, self._today, self._traffic
        )
        self._community = CommunityShell(node, roles, listener, closed, self._serve)
        if node.private_swarm is not None:
            node.private_swarm.changed = partial(self._link_changed, node.private_swarm)
        self._serve(self._probe.services())
        self._serve(self._community.services())
        self._serve(self._control.services())
        for close in (
            self._close_grpc,
            self._community.close,
            roles.close,
            self._contribution.close,
            self._health.close,
        ):
            stack.push_async_callback(self._close_on_grpc_thread, close)

    # The life cycle, in order

    async def listen(self, ports: Ports) -> None:
        """Pins the source code, and starts the peers' gRPC server, on its last port if free."""
        self._health.pin_source()
        node, config = self._node, self._config
        wanted = replace(parse(config.listen[0]), port=config.grpc_port).where
        port = parse(await ports.reuse("grpc", wanted)).port
        first, *others = hosts_of(config.listen)
        grpc = await node.bridge.to_asyncio(
            self._peer_server.start, f"{first}:{port}", *others, timeout_s=NODE_START_S
        )
        bound = (port for _, port in node.network.listening)
        picked = dict(zip(config.listen, bound, strict=False))  # a name may have two addresses
        await ports.save(picked | {"grpc": int(grpc.rpartition(":")[2])})
        node.record.grpc_started(grpc)

    async def serve_user(self) -> None:
        """Opens the control socket. Runs on the gRPC thread."""
        if not self._config.client:
            await self._health.start()
        self._node.events.bind(asyncio.get_running_loop())
        await self._control_server.start_control(self._node.socket)

    async def start(self, nursery: trio.Nursery) -> None:
        """Starts all background tasks, and returns once peers and the user can use the node."""
        node, member = self._node, not self._config.client
        self._community.advertise()
        await nursery.start(node.gossip.run)
        if member:
            await node.discovery.restore(nursery)
        await nursery.start(node.dht.run)
        node.peers.update(node.gossip.members())
        nursery.start_soon(self._watcher.run)
        if member:
            await node.bridge.to_asyncio(self._roles.start, timeout_s=NODE_START_S)
            self._start_member_tasks(nursery)
        starts_new, neighbour = await node.discovery.start(nursery)
        await self._start_private_swarm(nursery)
        await self._community.find_charter()
        if not member:
            await node.discovery.settle()  # a client that has reached nobody says why
        nursery.start_soon(self._community.run)
        info = NodeInfo(
            node.keypair.peer_id,
            named(node.network.addrs(), node.keypair.peer_id),
            node.record.grpc,
            str(node.directory),
            node.socket,
            starts_new_network=starts_new,
            device=node.device.title,
            service=node.policy_source.describe(),
            urls=node.urls,
            policy=node.policy(),
            swarm_link=None if node.private_swarm is None else node.private_swarm.link(),
            lacks_link=node.private_swarm is not None and node.private_swarm.lacks_link,
            known_members=self._known_members(),
        )
        self._listener.ready(info)
        nursery.start_soon(self._community.follow_invitations)
        if neighbour:
            self._listener.neighbour_joined(neighbour)
        nursery.start_soon(node.discovery.announce_gateways, self._listener.neighbour_joined)
        await node.bridge.to_asyncio(self._contribution.start, timeout_s=NODE_START_S)

    async def leave(self) -> None:
        """Moves this node's work to other peers, announces its departure, and saves its state."""
        if self._config.client:
            return
        if self._roles.has_runtime:
            await self._drain()
        await self._node.gossip.leave(GOODBYE_TIMEOUT_S)
        with trio.move_on_after(GOODBYE_TIMEOUT_S):
            if self._connectivity is not None:
                await self._connectivity.close()
        await self._node.discovery.saved.save()
        await self._today.save()
        await self._traffic.update(is_last=True)

    # Starting

    def _serve(self, services: Services) -> None:
        for service, methods in services.items():
            if service == "Control":
                self._control_server.add(service, methods)
            elif not self._config.client:
                methods = self._node.gate.guard(service, methods)
                self._node.peers.add_local(service, methods)
                if (bandwidth := self._node.bandwidth) is not None:
                    methods = {name: bandwidth.served(method) for name, method in methods.items()}
                self._peer_server.add(service, methods)

    async def _start_private_swarm(self, nursery: trio.Nursery) -> None:
        """Gives the members from before links a moment to agree on the one that it will print."""
        if (swarm := self._node.private_swarm) is None:
            return
        if swarm.holders.key.known_members:
            with trio.move_on_after(AGREE_WAIT_S):
                await self._node.discovery.joining.tried.wait()
                await swarm.agree()
        nursery.start_soon(swarm.run)

    def _link_changed(self, swarm: PrivateSwarm) -> None:
        self._node.dialer.also = (swarm.holders.keypair,)
        self._node.discovery.restart_lan()
        self._listener.swarm_link_changed(None if swarm.lacks_link else swarm.link())

    def _known_members(self) -> list[str]:
        swarm = self._node.private_swarm
        known = () if swarm is None else swarm.holders.key.known_members
        records = map(self._node.gossip.member_record_of, known)
        return [each.capabilities.name or short(each.peer_id) for each in records if each]

    def _start_member_tasks(self, nursery: trio.Nursery) -> None:
        """Starts the tasks that a client does not need."""
        node = self._node
        connectivity = Connectivity(node, nursery, self._listener.reachability_changed)
        self._connectivity = self._control.connectivity = connectivity
        self._community.connectivity = connectivity
        routes = DirectRoutes(connectivity.puncher, node.bridge, node.events)
        node.dialer.route_finder = routes
        if node.device.name == CPU and not why_cannot_compute():  # a GPU has been measured already
            nursery.start_soon(node.record.measure, node.directory)
        for part in (
            self._probe,
            node.discovery.saved,
            self._today,
            self._revocations,
        ):
            nursery.start_soon(part.run)
        nursery.start_soon(self._maintain)
        nursery.start_soon(watch_clock, node)
        nursery.start_soon(self._closed.watch_own)

    # Running

    async def _maintain(self) -> None:
        """Polls for changes of addresses, tickets, the allowlist, traffic and the roles' usage."""
        node = self._node
        tickets: Sequence[bytes] = ()
        why_paused = ""
        for rounds in itertools.count():
            await trio.sleep(MAINTENANCE_EVERY_S)
            before = node.network.own_addrs()
            if rounds % ADDRS_EVERY == 0 and node.network.refresh_addrs():
                self._addrs_changed(before)
            if (current := self._config.tickets()) != tickets:
                tickets = current
                node.bridge.thread.start_soon(self._show_tickets, current)
            for peer_id in node.network.connected():
                if not self._closed.admits(peer_id):  # it was removed, or its link replaced
                    await node.network.drop(peer_id)
            await self._traffic.update()
            if (why := self._traffic.why_paused()) != why_paused and self._connectivity is not None:
                why_paused = why
                self._connectivity.stop_relaying(why)
                node.bridge.thread.start_soon(self._contribution.limit_traffic, why)
            self._contribution.advertise_usage()
            self._community.advertise()
            self._community.report()

    def _addrs_changed(self, before: Sequence[str]) -> None:
        node = self._node
        addrs = node.network.own_addrs()
        logger.info("this machine's addresses have changed: %s", ", ".join(addrs))
        self._listener.addrs_changed(named(addrs, node.keypair.peer_id))
        node.record.addrs_changed()
        if self._connectivity is not None:
            self._connectivity.addrs_changed()
        node.discovery.restart_lan()
        if not set(before) <= set(addrs):
            node.bridge.thread.start_soon(self._reconnect)

    async def _reconnect(self) -> None:
        """Redials all peers, because connections from a lost address are dead."""
        for role in self._roles:
            role.reconnect()
        for member in self._node.peers.members:
            await self._node.dialer.forget(member.peer_id)

    async def _show_tickets(self, tickets: Sequence[bytes]) -> None:
        self._node.dialer.show(tickets)

    def _totals(self) -> dict[str, float]:
        """The work that this machine has done for others since the node's start."""
        relayed_bytes = 0 if self._connectivity is None else self._connectivity.relayed_bytes
        totals: dict[str, float] = {"steps": 0, "computed_s": 0, "relayed_bytes": relayed_bytes}
        for role in self._roles:
            totals |= role.totals()
        return totals

    # Leaving

    async def _drain(self) -> None:
        drain = self._roles.find(Drainer).drain
        try:
            result = await self._node.bridge.to_asyncio(drain, timeout_s=DRAIN_TIMEOUT_S)
        except (P2PNetError, TimeoutError) as error:
            logger.warning("could not move this node's VNodes away in time: %s", error)
            return
        for warning in result.warnings():
            logger.warning("%s", warning)

    async def _close_on_grpc_thread(self, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Runs `close` on the gRPC thread, even if this task is cancelled."""
        with trio.CancelScope(shield=True):
            try:
                await self._node.bridge.to_asyncio(close, timeout_s=STOP_TIMEOUT_S)
            except (P2PNetError, TimeoutError) as error:
                logger.warning("gRPC did not stop cleanly: %s", error)

    async def _close_grpc(self) -> None:
        await self._peer_server.stop(SHUTDOWN_GRACE_S)
        await self._control_server.stop(SHUTDOWN_GRACE_S)
        await self._node.dialer.close()
