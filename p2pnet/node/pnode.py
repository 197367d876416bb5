"""A PNode: what it is made of, how it starts, and how it leaves. Start reading here.

    trio thread      libp2p ── gossip ── DHT         connections, membership, records
    bridge           ─────────────────────────
    asyncio thread   gRPC                            calls between nodes
                       Roles                         hosts VNodes, orchestrates networks, keeps data
                       Control (a Unix socket)       serves this machine's user
    compute thread   torch                           loaded only with a VNode

`run_node` is the life of a node in steps, and the constructor of `PNode` connects its parts. Each
part's module says what it does: begin with `gossip.membership` for how members notice that one has
failed, `orchestrator.conductor` for how a network is placed and repaired, and `vnode.step` for how
a host computes.

A short-lived client has the same parts, but does not listen, host anything, join the membership or
serve anybody.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import secrets
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import Any

import trio

from p2pnet.base import clock
from p2pnet.base.datadir import DataDir
from p2pnet.base.keys import KeyPair
from p2pnet.base.units import CPU, Device
from p2pnet.errors import P2PNetError
from p2pnet.features.governance.service_file import Pin
from p2pnet.features.governance.service_policy import ServicePolicy
from p2pnet.gossip.gossip_shell import Gossip
from p2pnet.gossip.statements import Capabilities
from p2pnet.net import identity
from p2pnet.net.bridge import Bridge, open_bridge
from p2pnet.net.libp2p import Libp2pNetwork, open_network
from p2pnet.net.multiaddr import named, parse
from p2pnet.net.rpc.bandwidth_limit import Bandwidth
from p2pnet.net.rpc.dialer import TcpDialer
from p2pnet.net.rpc.server import RpcServer
from p2pnet.node.bandwidth_probe import keep_measured
from p2pnet.node.closed_swarm import ClosedSwarm
from p2pnet.node.contribution_shell import ContributionShell
from p2pnet.node.control import Control
from p2pnet.node.daily_totals import DailyTotals
from p2pnet.node.discovery import Discovery
from p2pnet.node.event_bus import EventBus
from p2pnet.node.hardware import detect_resources
from p2pnet.node.health import Health
from p2pnet.node.list_store_shell import NodeDht
from p2pnet.node.local_record import LocalRecord, hosts_of
from p2pnet.node.member_watcher import MemberWatcher
from p2pnet.node.nat.connectivity import Connectivity
from p2pnet.node.nat.direct_routes import DirectRoutes
from p2pnet.node.node_config import NodeConfig, NodeInfo, NodeListener
from p2pnet.node.peers import NodePeers
from p2pnet.node.persistence import Ports
from p2pnet.node.roles import Roles
from p2pnet.node.system_load import NICENESS_MAX
from p2pnet.records.credentials import revocations_id
from p2pnet.vnode.executor import ComputeThread
from p2pnet.vnode.hosting.draining import Draining

logger = logging.getLogger(__name__)

UPKEEP_EVERY_S = 1.0
REVOKED_EVERY_S = 5.0
DRAIN_TIMEOUT_S = 30.0
GOODBYE_TIMEOUT_S = 2.0
STOP_TIMEOUT_S = 5.0
GRACE_S = 0.5
START_TIMEOUT_S = 20.0


async def run_node(config: NodeConfig, notices: NodeListener, stop: trio.Event) -> None:
    """Runs a node until `stop` is set, or its user makes it leave; then drains and leaves.

    Raises:
        ResourceError: the data dir or a port is taken, the disk is full, or the requested GPU
            cannot be used.
        UsageError: an address to listen on is invalid, or there are more threads than CPUs.
    """
    async with AsyncExitStack() as stack:
        data = DataDir(config.data_dir)
        data.open()
        stack.callback(data.close)
        keypair = identity.load_or_create(data.path / "identity")
        closed = ClosedSwarm(keypair.peer_id, config.members, config.authorities)
        closed.check_own(config.credentials)
        lent = await detect_resources(config)
        ports = Ports(data.path / "ports")
        network = await stack.enter_async_context(
            open_network(
                keypair,
                listen=[await ports.again(addr, addr) for addr in config.listen],
                announce=config.announce,
                admits=closed.admits,
                refuses=closed.refuses,
                credentials=config.credentials,
            )
        )
        bridge = await stack.enter_async_context(open_bridge())
        node = PNode(config, notices, stop, data, keypair, closed, lent, network, bridge, stack)
        if not config.client:
            await node.listen(ports)
        await node.serve_user()
        async with trio.open_nursery() as nursery:
            await node.start(nursery)
            await stop.wait()
            await node.leave()
            nursery.cancel_scope.cancel()


class PNode:
    """The parts of a node. `stack` ends them, the last first."""

    def __init__(
        self,
        config: NodeConfig,
        notices: NodeListener,
        stop: trio.Event,
        data: DataDir,
        keypair: KeyPair,
        closed: ClosedSwarm,
        lent: tuple[Capabilities, Device],
        network: Libp2pNetwork,
        bridge: Bridge,
        stack: AsyncExitStack,
    ) -> None:
        self.config = config
        self.notices = notices
        self.data = data
        self.keypair = keypair
        self.closed = closed
        capabilities, self.device = lent
        self.network = network
        self.bridge = bridge
        self.certificate = identity.load_or_create_certificate(data.path / "tls")
        self.grpc = ""  # "host:port"
        self.socket = data.new_socket()
        self.servers: list[RpcServer] = []
        self.connectivity: Connectivity | None = None
        self._stop = stop
        self._trio = trio.lowlevel.current_trio_token()
        member = not config.client
        rng = self.rng = random.Random(secrets.token_bytes(32))  # so nobody predicts whom we ask
        events = self.events = EventBus(
            data.path / "events.jsonl" if member else None, tell=notices.event
        )
        stack.callback(events.close)

        # What it knows of others, and they of it: on trio
        dht = self.dht = NodeDht(
            network,
            rng=rng,
            keypair=keypair,
            directory=data.path / "services" if member else None,
            server=member,
            protocol=config.kad_protocol,
        )
        gossip = self.gossip = Gossip(
            network,
            keypair,
            grpc_targets=(),
            certificate_der=self.certificate.cert_der,
            capabilities=capabilities,
            incarnation=clock.wall_ms(),
            rng=random.Random(secrets.token_bytes(32)),
            client=config.client,
        )
        self.member_record = LocalRecord(network, gossip, capabilities)
        self.scope = ServicePolicy(config.service, dht, events, rng=rng)
        self.revoked = {
            it: ServicePolicy(
                Pin(revocations_id(it)), dht, events, rng=rng, every_s=REVOKED_EVERY_S
            )
            for it in config.authorities
        }
        closed.revoked = lambda authority: self.revoked[authority].owners

        # What it asks of others, and does for them: on the gRPC thread
        self.bandwidth = _bandwidth(config)
        self.dialer = TcpDialer(
            keypair,
            causality=events.causality,
            bandwidth=self.bandwidth,
            credentials=config.credentials,
        )
        self.peers = NodePeers(self)
        self.compute = ComputeThread(
            config.threads,
            device=self.device.name,
            cpus=config.cpus,
            niceness=0 if config.dedicated else NICENESS_MAX,
        )
        stack.callback(self.compute.close)
        self.roles = Roles(self)
        stack.push_async_callback(self._end_on_grpc_thread, self._close)

        # How it finds its swarm, and who is told of members
        self.finder = Discovery(self)
        self.watcher = MemberWatcher(self)

        # When it lends, and what that has done today
        self.draining = Draining(
            self.peers,
            self.roles.host,
            self.roles.orchestrator,
            self.roles.orchestrators,
            partial(self._trio.run_sync_soon, self.member_record.hosting_changed, False),
        )
        self.lending = ContributionShell(self)
        stack.push_async_callback(self._end_on_grpc_thread, self.lending.close)
        self.health = Health(self.lending.broken)
        stack.push_async_callback(self._end_on_grpc_thread, self.health.close)
        self.today = DailyTotals(
            data.path / "today",
            self._done,
            lambda: self.member_record.lends,
            self.roles.store.used_bytes,
        )

    # Its life, in order

    async def listen(self, ports: Ports) -> None:
        """Lets peers call this node by gRPC, at the port that it had before if that is free."""
        config = self.config
        wanted = replace(parse(config.listen[0]), port=config.grpc_port).where
        port = parse(await ports.again("grpc", wanted)).port
        self.grpc = await self.bridge.to_asyncio(self._serve_peers, port, timeout_s=START_TIMEOUT_S)
        bound = (port for _, port in self.network.listening)
        picked = dict(zip(config.listen, bound, strict=False))  # a name may have two addresses
        await ports.keep(picked | {"grpc": int(self.grpc.rpartition(":")[2])})
        self.member_record.grpc_started(self.grpc)

    async def serve_user(self) -> None:
        """Lets this machine's user control the node, by a socket."""
        if not self.config.client:
            await self.bridge.to_asyncio(self.health.start, timeout_s=START_TIMEOUT_S)
        await self.bridge.to_asyncio(self._serve_user, timeout_s=START_TIMEOUT_S)

    async def start(self, nursery: trio.Nursery) -> None:
        """Starts everything; returns once others, and this machine's user, can use the node."""
        member = not self.config.client
        await nursery.start(self.gossip.run)
        if member:
            await self.finder.recall(nursery)
        await nursery.start(self.dht.run)
        self.peers.update(self.gossip.members())
        nursery.start_soon(self.watcher.run)
        if member:
            start, jobs_changed = self.roles.start, self.notices.jobs_changed
            await self.bridge.to_asyncio(start, jobs_changed, timeout_s=START_TIMEOUT_S)
            self._start_lending(nursery)
        starts_new, neighbour = await self.finder.start(nursery)
        info = NodeInfo(
            self.keypair.peer_id,
            named(self.network.addrs(), self.keypair.peer_id),
            self.grpc,
            str(self.data.path),
            self.socket,
            starts_new_network=starts_new,
            device=self.device.title,
            service=self.scope.describe(),
        )
        self.notices.ready(info)
        if neighbour:
            self.notices.neighbour_joined(neighbour)
        nursery.start_soon(self.finder.announce_neighbours, self.notices.neighbour_joined)
        await self.bridge.to_asyncio(self.lending.start, timeout_s=START_TIMEOUT_S)

    async def leave(self) -> None:
        """Moves away what this node has, says goodbye, and writes down what it knows."""
        if self.config.client:
            return
        await self._drain()
        await self.gossip.leave(GOODBYE_TIMEOUT_S)
        with trio.move_on_after(GOODBYE_TIMEOUT_S):
            if self.connectivity is not None:
                await self.connectivity.close()
        await self.finder.remembered.save()
        await self.today.save()

    # Starting

    async def _serve_peers(self, port: int) -> str:
        server = RpcServer(
            self.certificate,
            causality=self.events.causality,
            admits=self.closed.admits,
            refuses=self.closed.refuses,
        )
        self.servers.append(server)
        for service, methods in self.roles.services():
            self.peers.serves(service, methods)
            if self.bandwidth is not None:
                methods = {name: self.bandwidth.served(it) for name, it in methods.items()}
            server.add(service, methods)
        first, *others = hosts_of(self.config.listen)
        return await server.start(f"{first}:{port}", *others)

    async def _serve_user(self) -> None:
        self.events.bind(asyncio.get_running_loop())
        server = RpcServer()
        self.servers.append(server)
        for service, methods in Control(self).services().items():
            server.add(service, methods)
        await server.start_unix(self.socket)

    def _start_lending(self, nursery: trio.Nursery) -> None:
        """Starts what a client does not do."""
        self.connectivity = Connectivity(self, nursery)
        meetings, sockets = self.connectivity.meetings, self.socket.parent
        self.dialer.use_ways(DirectRoutes(meetings, self.bridge, self.events, sockets))
        if self.device.name == CPU:  # a GPU is already measured
            nursery.start_soon(self.member_record.measure, self.data.path)
        nursery.start_soon(keep_measured, self)
        keeps_up = (self._keep_up, self.finder.remembered.keep, self.scope.run, self.today.run)
        for run in (*keeps_up, *(it.run for it in self.revoked.values())):
            nursery.start_soon(run)

    # While it runs

    async def _keep_up(self) -> None:
        """Follows changes of this machine, of what it hosts, and of whom it lets in."""
        tickets: Sequence[bytes] = ()
        while True:
            await trio.sleep(UPKEEP_EVERY_S)
            before = self.network.own_addrs()
            if self.network.refresh_addrs():
                self._addrs_changed(before)
            if (shown := self.config.tickets()) != tickets:
                tickets = shown
                self.bridge.thread.start_soon(self._show_tickets, shown)
            for peer_id in self.network.connected():
                if not self.closed.admits(peer_id):  # it was, but is no member any more
                    await self.network.drop(peer_id)
            self.advertise_usage()

    def advertise_usage(self) -> None:
        """Tells the members what this node hosts now; on the trio thread."""
        host, said = self.roles.host, self.member_record.capabilities
        now = replace(
            said,
            memory_used_bytes=host.usage.memory_bytes,
            vnodes=host.usage.vnodes,
            serving=host.serving,
            fingerprint=host.fingerprint,
        )
        if now != said:
            self.member_record.change(now)

    def _addrs_changed(self, before: Sequence[str]) -> None:
        addrs = self.network.own_addrs()
        logger.info("this machine's addresses have changed: %s", ", ".join(addrs))
        self.notices.addrs_changed(named(addrs, self.keypair.peer_id))
        self.member_record.addrs_changed()
        if self.connectivity is not None:
            self.connectivity.addrs_changed()
        self.finder.addrs_changed()
        if not set(before) <= set(addrs):
            self.bridge.thread.start_soon(self.peers.reconnect)

    async def _show_tickets(self, tickets: Sequence[bytes]) -> None:
        self.dialer.show(tickets)

    def _done(self) -> dict[str, float]:
        """What this machine has done for others since the node's start."""
        relayed_bytes = 0 if self.connectivity is None else self.connectivity.relayed_bytes
        return {
            "steps": self.compute.steps,
            "computed_s": self.compute.busy_s,
            "relayed_bytes": relayed_bytes,
        }

    def begin_to_leave(self) -> None:
        """Has the node leave and end. May be called on any thread."""
        self._trio.run_sync_soon(self._stop.set)

    async def door(self, peer_id: str) -> str:
        """See `Doors.to`. On trio."""
        return "" if self.connectivity is None else await self.connectivity.doors.to(peer_id)

    def gateways_changed(self, kinds: tuple[str, ...]) -> None:
        """Gateways beside this node reach other kinds of networks. Called on any thread."""
        self.events.emit("neighbours", kinds=list(kinds))
        self.advertise(self.member_record.gateways_changed, kinds)

    def advertise(self, change: Callable[..., None], *args: Any) -> None:
        """Changes the advert, from any thread; that of a leaving node stays as it is."""
        if not self._stop.is_set():
            self._trio.run_sync_soon(change, *args)

    # Leaving

    async def _drain(self) -> None:
        """Moves VNodes and networks away before this node leaves."""
        try:
            drained = await self.bridge.to_asyncio(self.draining.drain, timeout_s=DRAIN_TIMEOUT_S)
            drained.warn()
        except (P2PNetError, TimeoutError) as error:
            logger.warning("could not move this node's VNodes away in time: %s", error)

    async def _end_on_grpc_thread(self, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Closes something there, even if this task is cancelled."""
        with trio.CancelScope(shield=True):
            try:
                await self.bridge.to_asyncio(close, timeout_s=STOP_TIMEOUT_S)
            except (P2PNetError, TimeoutError) as error:
                logger.warning("gRPC did not stop cleanly: %s", error)

    async def _close(self) -> None:
        await self.roles.close()
        for server in self.servers:
            await server.stop(GRACE_S)
        await self.peers.close()
        await self.dialer.close()


def _bandwidth(config: NodeConfig) -> Bandwidth | None:
    """What is left for gRPC of the lines' limits; None: there are none."""
    if min(config.up_bytes_per_s, config.down_bytes_per_s) == math.inf:
        return None
    relayed = config.relayed_bytes_per_s
    return Bandwidth(config.up_bytes_per_s - relayed, config.down_bytes_per_s - relayed)
