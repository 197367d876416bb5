"""Runs the production shells of a PNode on simulated machines, without libp2p."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, TypeVar

from google.protobuf.message import Message

from p2pnet.base.keys import KeyPair
from p2pnet.errors import RefusedError
from p2pnet.gossip.statements import open_member_record
from p2pnet.hops.frames import Buffer, Request
from p2pnet.hops.hops_shell import Answer
from p2pnet.hops.peers import MemberView
from p2pnet.log.cache import open_log
from p2pnet.log.network_log import Log
from p2pnet.net.rpc.channel import method_of
from p2pnet.net.rpc.dialer import PeerContact
from p2pnet.net.rpc.methods import Caller
from p2pnet.node.community.gate import CommunityGate
from p2pnet.node.community.seats_shell import ReplicatedSeats
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.leader_takeover import LocalNetworks
from p2pnet.orchestrator.orchestrator_shell import Orchestrator
from p2pnet.records.community import Community
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.manifest import network_id_of
from p2pnet.records.policy import SWARM_POLICY, Policy
from p2pnet.records.record import OpenRecord
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.dataset_service import COPIES, nearest
from p2pnet.storage.transfers import Transfers
from p2pnet.testing.environment.event_loop import ProcessLoop
from p2pnet.testing.environment.world import Machine
from p2pnet.testing.nodes.compute import HashingRunner
from p2pnet.testing.nodes.dht_model import Records
from p2pnet.testing.nodes.disk import Disk
from p2pnet.testing.nodes.membership_model import View
from p2pnet.testing.nodes.rpc import Dialer, Server
from p2pnet.v1 import Asks, common_pb2, data_pb2, pnode_pb2
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.breakpoints import Breakpoints
from p2pnet.vnode.hosting.draining import Draining
from p2pnet.vnode.hosting.extensions import Gateways
from p2pnet.vnode.hosting.host_shell import Host
from p2pnet.vnode.hosting.hosted_vnodes import Usage

M = TypeVar("M", bound=Message)
T = TypeVar("T")

MEMORY_BYTES = 1 << 30
NEAR_BYTES_PER_S = 300_000_000  # between machines on one local network
_CALL_TIMEOUT_S = 5.0


class Process(Transfers):
    """The successive processes of one machine. Implements `hops.peers.Peers` for their shells.

    Attributes:
        errors: the uncaught exceptions of all these processes.
        joined: the community that it belongs to, with the charter that it has last seen.
    """

    records: Records  # of the DHT
    seats: ReplicatedSeats  # only in a process that can orchestrate
    joined: Community | None = None

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.errors: list[str] = []
        self.server = Server(machine)
        self.dialer = Dialer(machine)
        self.gate = CommunityGate(machine.peer_id, self.policy, self._credentials_of)
        machine.on_boot.append(self.boot)

    def boot(self) -> None:
        """Starts a process from the contents of the disk."""
        self.loop = self.server.loop = ProcessLoop(self.machine, self.errors)
        self.loop.enter(self._boot)

    def _boot(self) -> None:
        raise NotImplementedError

    def begin(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine in the current process, unless that has ended."""
        if self.loop.alive:
            self.loop.enter(lambda: self.loop.create_task(work))
        else:
            work.close()

    def open_log(self, manifest: common_pb2.Signed) -> Log:
        return open_log(self, network_id_of(manifest), manifest)

    def serves(self, network_id: str, owner: bytes) -> str:
        """Why this node refuses to host or orchestrate a network; "" if it does not."""
        return self.policy().why_unlisted(network_id, owner)

    def _serve(self, part: Any) -> None:
        for service, methods in part.services().items():
            for name, method in self.gate.guard(service, methods).items():
                self.server.methods[f"{service}/{name}"] = method

    def _credentials_of(self, peer_id: str) -> Sequence[bytes]:
        return next((peer.credentials for peer in self.members() if peer.peer_id == peer_id), ())

    # As `Peers`

    @property
    def peer_id(self) -> str:
        return self.machine.peer_id

    @property
    def keypair(self) -> KeyPair:
        return self.machine.key

    def now(self) -> float:
        return self.machine.now

    def policy(self) -> Policy:
        return self.joined or SWARM_POLICY

    def seen_at(self, peer_id: str) -> str:
        """The multiaddr at which this machine observes a peer, whatever that advertises."""
        return self.machine.seen_at(peer_id)

    def member_record(self) -> common_pb2.Signed | None:
        return None

    async def introduce(self, peer_id: str, member_record: common_pb2.Signed) -> None:
        """All peers are known already, so this only validates the record."""
        if open_member_record(member_record).peer_id != peer_id:
            raise RefusedError("the member record belongs to another peer")

    def members(self) -> Sequence[MemberView]:
        return ()

    async def call(self, peer_id: str, request: Asks[M], *, timeout_s: float) -> M:
        method, reply_type = method_of(request)
        contact = contact_of(peer_id)
        return await self.dialer.call(contact, method, request, reply_type, timeout_s=timeout_s)

    async def hop(
        self, peer_id: str, request: Request, payload: Buffer | None, *, timeout_s: float
    ) -> Answer:
        return await self.dialer.hop(contact_of(peer_id), request, payload, timeout_s=timeout_s)

    def stream(
        self, peer_id: str, method: str, reply_type: type[M], *, timeout_s: float
    ) -> AbstractAsyncContextManager[Any]:
        return self.dialer.stream(contact_of(peer_id), method, reply_type, timeout_s=timeout_s)

    def is_relayed(self, peer_id: str) -> bool:
        return self.dialer.is_relayed(contact_of(peer_id))

    async def find_records(self, key: bytes, *, timeout_s: float) -> Sequence[OpenRecord]:
        return await self.records.find(key, timeout_s)

    async def keep_record(self, key: bytes, make: Callable[[], common_pb2.Signed]) -> int:
        return await self.records.keep(key, make)

    async def drop_record(self, key: bytes) -> None:
        self.records.drop(key)

    async def provide(self, key: bytes) -> None:
        """Does nothing: simulated nodes announce no provider hints."""

    def emit(self, event: str, **fields: Any) -> None:
        """Does nothing: observers instrument the cores instead."""


def contact_of(peer_id: str) -> PeerContact:
    """A contact without addresses, since the simulator routes by peer id."""
    return PeerContact(peer_id, (), b"")


class LogNode(Process):
    """A node that is only a log replica. `learned` is called with each decided entry."""

    def __init__(
        self,
        machine: Machine,
        learned: Callable[[str, common_pb2.Signed], None] = lambda peer_id, entry: None,
        disk: Disk | None = None,
    ) -> None:
        super().__init__(machine)
        self._learned = learned
        self._disk = disk or Disk(machine.disk)
        self.boot()

    def _boot(self) -> None:
        self.log_replica = self._disk.log_replica(self.keypair, self._emit)
        self._serve(self.log_replica)

    def _emit(self, event: str, network_id: str, slot: int) -> None:
        log = self.log_replica.history(network_id)
        if log is not None and (entry := log.entry(slot)) is not None:
            self._learned(self.machine.peer_id, entry)


class SimulatedPNode(Process):
    """A PNode with all its roles.

    Args:
        nodes: all nodes, by peer id; this one adds itself.
        compute: creates each process's executor: `HashingCompute`, or a `ComputePool`.
        disk: its persistent storage; in memory by default.
    """

    make_gateways: Callable[[], Gateways] | None = None  # for tests of remote layers

    def __init__(
        self,
        machine: Machine,
        records: Records,
        view: View,
        nodes: dict[str, SimulatedPNode],
        *,
        compute: Callable[[], ComputePool],
        disk: Disk | None = None,
        memory_bytes: int = MEMORY_BYTES,
        gflops: float = 1.0,
        hosting: bool = True,
        state_url: str = "",
    ) -> None:
        super().__init__(machine)
        self.records = records
        self.gateways = None if self.make_gateways is None else self.make_gateways()
        self._view = view
        self._nodes = nodes
        self._compute = compute
        self._disk = disk or Disk(machine.disk)
        self._memory_bytes = memory_bytes
        self._gflops = gflops
        self._hosting = hosting
        self._state_url = state_url
        self._cached_view: tuple[float, MemberView] | None = None
        nodes[machine.peer_id] = self
        view.watchers.append(self._member_changed)
        self.boot()

    def register(self, dataset: OpenDataset, part: bytes) -> None:
        """Registers a dataset with one shard, like `p2pnet data register`."""
        log_replicas = nearest(dataset.dataset_id, self._view.alive())[:COPIES]

        async def keep() -> None:
            await self.put_shard(log_replicas[0], dataset.signed, part, dataset.about.shards[0])
            for log_replica in log_replicas:
                request = data_pb2.StoreDatasetRequest(
                    dataset=dataset.signed, holders=log_replicas[:1]
                )
                await self.call(log_replica, request, timeout_s=_CALL_TIMEOUT_S)

        self.begin(keep())

    def collect_garbage(self, owners: Path) -> None:
        """Runs the garbage collector from now on. Later processes keep its file at `owners`."""

        def start() -> None:
            self.loop.enter(self.blobs.reclaimer.start)

        self._disk.blob_owners = owners
        self.machine.on_boot.append(start)
        start()

    def leave(self, then: Callable[[], None] | None = None) -> None:
        """Drains the node like `p2pnet drain`, then calls `then`, or else restarts it."""

        async def drain() -> None:
            orchestrators = [history.orchestrator for history in self.log_replica.histories()]
            await Draining(
                self, self.host, self.orchestrator, lambda: orchestrators, lambda: None
            ).drain()
            self.machine.after(0.0, then or self.machine.restart)

        self.begin(drain())

    def _boot(self) -> None:
        disk, machine = self._disk, self.machine
        invitations = disk.hosts and disk.hosts.with_name("invitations")
        self.seats = ReplicatedSeats(self.peer_id, self, self.policy, invitations)
        self._serve(self.seats)
        self.loop.create_task(self.seats.start())
        self.store = disk.blobs()
        self.blobs = BlobService(self.store, self, disk.guards, disk.blob_owners)
        self.host = _Host(
            self,
            self._compute(),
            self.blobs,
            Breakpoints(False, self.emit),
            memory_bytes=self._memory_bytes,
            hosting=self._hosting,
            state_url=self._state_url,
            directory=disk.hosting,
            release_file=disk.release,
            serves=self.serves,
            gateways=self.gateways,
        )
        self.log_replica = disk.log_replica(self.keypair)
        self.log_replica.policy = self.policy
        self.blobs.networks.local_logs = self.log_replica.histories
        self.orchestrator = _Orchestrator(
            self,
            self._state_url,
            local_networks=LocalNetworks(self.log_replica.histories, self.host.claims),
            local_log=self.log_replica.history,
            logs=self.log_replica.histories,
            serves=self.serves,
            draw=machine.world.rng_of("checks", machine.number, machine.boots).random,
            records=disk.hosts,
        )
        self.datasets = disk.datasets(self, self.blobs)
        for part in (self.host, self.blobs, self.log_replica, self.orchestrator, self.datasets):
            self._serve(part)
        self.server.hop = self._hop
        for each in (self.orchestrator, self.datasets):
            machine.after(0.0, self.loop.enter, each.start)  # once all nodes exist

    def _hop(self, request: Request, payload: memoryview | None, caller: Caller) -> Any:
        self.gate.check_hop(request, caller)
        return self.host.hop(request, payload, caller)

    def _member_changed(self, peer_id: str, alive: bool) -> None:
        self.loop.enter(self.orchestrator.member_changed, peer_id, alive, "has failed")

    def members(self) -> Sequence[MemberView]:
        """Liveness comes from the view; capabilities are of this instant."""
        return [self._nodes[peer_id].member() for peer_id in self._view.alive()]

    def member(self) -> MemberView:
        """This node as others see it. Cached per instant, since all nodes poll at once."""
        now = self.machine.world.now
        if self._cached_view is None or self._cached_view[0] != now:
            self._cached_view = now, self._member(self.host.usage)
        return self._cached_view[1]

    def _member(self, usage: Usage) -> MemberView:
        return MemberView(
            peer_id=self.machine.peer_id,
            alive=True,
            hosting=self._hosting,
            addrs=self.machine.addrs,
            cpus=1.0,
            memory_bytes=self._memory_bytes,
            memory_used_bytes=usage.memory_bytes,
            gflops=self._gflops,
            vnodes=usage.vnodes,
            ip_group=self.machine.peer_id,
            near_bytes_per_s=NEAR_BYTES_PER_S,
        )


# Introspection for scenarios


class _Host(Host):
    def hosted(self) -> list[pnode_pb2.HostedVNode]:
        """The primary replicas on this host."""
        return [row for row in self._hosted.rows("") if not row.standby]


class _Orchestrator(Orchestrator):
    def controller_state(self, network_id: str) -> ControllerState | None:
        """The controller's state for a network, or None if it does not orchestrate it."""
        network = self._networks.get(network_id)
        return None if network is None else network.state


class HashingCompute(ComputePool):
    """An executor that computes hashes instead of tensors, each in a fixed time."""

    make_runner = HashingRunner

    def __init__(self, compute_s: float) -> None:
        self.device, self.devices = "cpu", ("cpu",)
        self._fingerprints = {}
        self.steps = 0
        self._compute_s = compute_s
        self._turn = asyncio.Lock()

    async def run(self, fn: Callable[..., T], *args: Any) -> T:
        async with self._turn:
            await asyncio.sleep(self._compute_s)
            return fn(*args)

    async def warm(self) -> None:
        pass
