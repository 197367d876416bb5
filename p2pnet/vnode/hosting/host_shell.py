"""The gRPC services PNode and VNode, through which a node hosts VNodes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from p2pnet import wiring
from p2pnet.base.clock import wall_ms
from p2pnet.base.driver import TaskSet, loop_time
from p2pnet.base.keys import ACCEPTANCE
from p2pnet.base.units import CPU, Device
from p2pnet.errors import P2PNetError, RefusedError, ResourceError
from p2pnet.hops.hops_shell import HopsServer, Screen
from p2pnet.hops.peers import Peers, may_compute
from p2pnet.hops.refusals import (
    BUSY,
    FAILED,
    NO_MEMORY,
    NOT_GRANTED,
    STATE_LOST,
    bad_request,
    refused,
    refused_as,
)
from p2pnet.hops.timings import TRAIN_TIMEOUT_S
from p2pnet.hops.traffic import Traffic
from p2pnet.log.entries import HOLDERS_MAX
from p2pnet.net.rpc.methods import Caller, Method, served
from p2pnet.records.keyspace import vnode_key
from p2pnet.records.manifest import open_manifest
from p2pnet.records.service import Serves, serves_all
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.transfers import BLOB_BYTES_MAX
from p2pnet.v1 import common_pb2, pnode_pb2, records_pb2, vnode_pb2
from p2pnet.v1.control_pb2 import HostedHere
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.admission import Limits
from p2pnet.vnode.hosting.breakpoints import Breakpoints
from p2pnet.vnode.hosting.claims import leaving
from p2pnet.vnode.hosting.extensions import Gateways, RoundWorker
from p2pnet.vnode.hosting.hop_handlers import HopHandlers
from p2pnet.vnode.hosting.hosted_network import HostedNetwork, StateOf
from p2pnet.vnode.hosting.hosted_vnodes import Hosting, Usage
from p2pnet.vnode.hosting.reservations import Reservations, Use, Weights
from p2pnet.vnode.hosting.tenancy_shell import TenancyFiles
from p2pnet.vnode.inference.own_release import OwnRelease
from p2pnet.vnode.inference.release_follower import ReleaseFollower
from p2pnet.vnode.inference.serving import Serving
from p2pnet.vnode.inference.sessions import ACTIVE_S

if TYPE_CHECKING:
    from p2pnet.vnode.hosting.engine import Engine
    from p2pnet.vnode.hosting.loading import LoadedVNodes
    from p2pnet.vnode.training.step_shell import TrainingVNodes

logger = logging.getLogger(__name__)

SAVED_AT_ONCE = 32  # more states would each get less than the minimum rate of a home uplink
WARM_AFTER_S = 1.0
MOVED_S = 0.5  # dropped VNodes that are not back after this long have moved
READY_KEPT_S = 300.0  # how long prefetched states are kept if no VNode is placed here
GPU_RELEASE_AFTER_S = 1.0  # for the tasks of a dropped network to end and let go of its tensors
READYING_MAX = 4  # concurrent prefetches

ROUND_WORKER: wiring.Hook[
    Callable[[Peers, BlobService, Limits, ComputePool, Reservations, Breakpoints], RoundWorker]
] = wiring.Hook("round worker")


class Host:
    """Hosts all VNodes on this node. Runs on the gRPC thread.

    Attributes:
        hop: handles a hop; see `HopHandlers`.
        claims, drain, drop_all, forget_locations: see `Hosting`.
    """

    def __init__(
        self,
        swarm: Peers,
        compute: ComputePool,
        blobs: BlobService,
        faults: Breakpoints,
        *,
        memory_bytes: int,
        hosting: bool,
        state_url: str,
        directory: Path | TenancyFiles,
        serves: Serves = serves_all,
        service: Callable[[], str] = str,
        gateways: Gateways | None = None,
        screen: Screen | None = None,
        release_file: Path | None = None,
    ) -> None:
        """Loads the log positions from before a restart from `directory`.

        Args:
            hosting: whether this node accepts VNodes.
            serves: decides which networks it accepts.
            service: returns the id of the pinned service.
            gateways: those that compute remote layers.
            screen: see `HopsServer`.
            release_file: see `OwnRelease`.
        """
        self._service = service
        self._swarm = swarm
        self.compute = compute
        self._blobs = blobs
        self.faults = faults
        self.traffic = Traffic()
        self._engine: Engine | None = None
        self._gateways = gateways
        kinds = tuple if gateways is None else gateways.kinds
        self._limits = limits = Limits(
            swarm.keypair.peer_id, memory_bytes, hosting, state_url, serves, kinds
        )
        files = TenancyFiles(directory) if isinstance(directory, Path) else directory
        self._hosted = hosted = Hosting(swarm, self._start_network, limits, files, self._ended)
        self.claims, self.forget_locations = hosted.claims, hosted.forget_locations
        self.drain, self.drop_all = hosted.drain, hosted.drop_all
        self._memory = hosted.memory
        self._serving = Serving(
            swarm, blobs, limits, self._memory, self._load_served, self._dropped
        )
        self._own_release = OwnRelease(
            swarm, self._serving, release_file, lambda network_id: len(hosted.rows(network_id))
        )
        self._follower = ReleaseFollower(
            swarm, self._serving, self._own_release, lambda: hosted.draining or compute.paused
        )
        self._worker: RoundWorker | None = None  # created for the first round
        answers = HopHandlers(limits.me, self._hosted, self._serving, compute, self._get_engine)
        self.hop, self._deliver = answers.hop, answers.deliver_forward
        self._hops = HopsServer(
            answers.hop, answers.bytes_max, screen, lambda: not swarm.policy().serves_strangers
        )
        blobs.server.check_claimant = hosted.check_claimant
        blobs.server.protected_states = hosted.protected_states
        compute.gpu_dropped = self._gpu_dropped
        self._gpu_release: asyncio.Task[None] | None = None
        self._readying = 0
        self._warming: asyncio.Task[None] | None = None
        self._tasks = TaskSet("the host")

    def services(self) -> dict[str, Mapping[str, Method]]:
        """The methods by gRPC service."""
        return {
            "PNode": served(
                self._register, self._describe, self._heartbeat, self._allocate, self._drop,
                self._ready, self._serve, self._held_release, self._round,
            ),
            "VNode": {
                "Hops": self._hops.method,
                **served(self._health),
                # These grow with the model, so only the orchestrator's deadline applies.
                **served(self._save, self._load, self._compare, timeout_s=TRAIN_TIMEOUT_S),
            },
        }  # fmt: skip

    def start(self) -> None:
        """Starts background work, once membership and the DHT run."""
        self._follower.start()

    async def close(self) -> None:
        """Stops every VNode."""
        self._memory.on_freed = lambda device: None  # the end of the process frees the GPU
        await self._hops.close()
        await self._tasks.close()
        if self._engine is not None:
            await self._engine.inference.close()
        await self._follower.close()
        await self._serving.close()
        if self._worker is not None:
            await self._worker.close()
        await self._hosted.close()

    @property
    def usage(self) -> Usage:
        """The hosted VNodes and their memory. Thread-safe."""
        return self._hosted.usage

    @property
    def serving(self) -> tuple[str, ...]:
        """The ids of the networks that this node serves whole to others. Thread-safe."""
        networks = () if self.compute.paused else self._serving.networks
        return networks if networks and may_compute(self._swarm, self._limits.me, wall_ms()) else ()

    def working_for(self) -> list[HostedHere]:
        """The networks that this node currently computes for."""
        here = [(hosted.net, hosted.vnodes, hosted.step) for hosted in self._hosted.present()]
        here += [(net, (), net.base_step) for net in self._serving.present()]
        return [
            HostedHere(network_id=net.network_id, name=net.graph.name, vnodes=vnodes, step=step)
            for net, vnodes, step in here
        ]

    def round_activities(self) -> dict[str, str]:
        return {} if self._worker is None else self._worker.activities()

    def round_notice(self) -> common_pb2.Notice | None:
        return None if self._worker is None else self._worker.notice()

    def claimants(self) -> list[str]:
        """The peer ids of the hosted networks' orchestrators. Thread-safe."""
        return list(self._hosted.claimants)

    def pause(self) -> None:
        """Stops training and inference for others, until `accept_again`, and frees their memory.

        Snapshots are still stored, and this node's user can have models loaded again.
        """
        if not self.compute.paused:
            self.compute.paused = True
            self._end_work("this peer has paused")

    def use_gpu(self, gpu: Device, *, with_cpu: bool) -> None:
        """Sets the limits of the compute pool's GPU, and whether networks may use the CPU too."""
        if with_cpu:
            self.compute.devices = (CPU, gpu.name) if gpu.is_slow else (gpu.name, CPU)
        self._memory.device_limits = {gpu.name: gpu.memory_bytes, CPU: gpu.ram_bytes}
        self._memory.is_shared_with_gpu = gpu.shares_memory
        self._memory.on_freed = self._memory_freed

    def _memory_freed(self, device: str) -> None:
        """Gives a GPU's memory back after a pause, a job, or whatever else has freed some."""

        async def release() -> None:
            await asyncio.sleep(GPU_RELEASE_AFTER_S)
            await self.compute.release_gpu_memory(device)

        if device != CPU:
            if self._gpu_release is not None:
                self._gpu_release.cancel()
            self._gpu_release = self._tasks.spawn(release())

    def _gpu_dropped(self) -> None:
        """Drops all networks. Their orchestrators and callers have them loaded again."""
        self.drop_all()
        self._end_work("this peer's GPU has failed or is full")
        self._memory.limit_bytes = self._memory.limit_on(CPU)

    def _end_work(self, why: str) -> None:
        self._serving.end_all(why)
        if self._worker is not None:
            self._worker.end_all()

    def accept_again(self) -> None:
        """Accepts new VNodes again, after `drain` or `pause`."""
        self.compute.paused = False
        self._hosted.accept_again()

    # PNode

    async def _register(
        self, request: pnode_pb2.RegisterRequest, caller: Caller
    ) -> pnode_pb2.RegisterReply:
        """First contact: passes the caller's member record to gossip, and returns ours."""
        await self._swarm.introduce(caller.peer_id, request.member_record)
        return pnode_pb2.RegisterReply(member_record=self._swarm.member_record())

    async def _describe(
        self, request: pnode_pb2.DescribeRequest, caller: Caller
    ) -> pnode_pb2.DescribeReply:
        network_id = request.network_id
        memory = self._memory.without(
            {*request.without}, self._work() if request.keeps_work else ()
        )
        held = memory.weights_beside(Use.HOSTED, network_id)
        shared = Weights(
            {key: held[key] for key in request.weights if key in held},
            request.shareable_bytes if request.HasField("shareable_bytes") else None,
        )
        room_bytes = memory.room_bytes(Use.HOSTED, network_id, shared)
        here = self._hosted.graph_of(network_id), self._serving.graph_of(network_id)
        return pnode_pb2.DescribeReply(
            member_record=self._swarm.member_record(),
            vnodes=self._hosted.rows(""),
            state_url=self._limits.state_url,
            service=self._service(),
            room_bytes=max(0, room_bytes - sum(shared.sizes.values())),
            weights=shared.sizes,
            idle_s=min((net.idle_s(loop_time()) for net in here if net is not None), default=None),
        )

    def _work(self) -> list[tuple[Use, str]]:
        """The evictable reservations that a community's rounds and replies are using."""
        replying = (net for net in self._serving.present() if net.idle_s(loop_time()) < ACTIVE_S)
        return [
            *((Use.ROUNDS, network_id) for network_id in self.round_activities()),
            *((Use.SERVED, net.network_id) for net in replying),
        ]

    async def _heartbeat(
        self, request: pnode_pb2.HeartbeatRequest, caller: Caller
    ) -> pnode_pb2.HeartbeatReply:
        await self._hosted.ask(request, caller.peer_id)
        reply = pnode_pb2.HeartbeatReply()
        with suppress(RefusedError):  # the VNodes are starting, or were just dropped
            hosted = self._hosted.for_orchestrator(request.network_id, caller.peer_id, request.term)
            if request.HasField("access"):
                hosted.net.access_changed(request.access)
            if request.HasField("moved"):
                hosted.shards_moved(request.moved)
            reply.working = hosted.is_working
        reply.vnodes.extend(self._hosted.rows(request.network_id))
        for source, vnode, rate in self.traffic.rates(request.network_id, self._swarm.now()):
            reply.traffic.add(source=source, vnode=vnode, bytes_per_s=rate)
        return reply

    async def _allocate(
        self, request: pnode_pb2.AllocateRequest, caller: Caller
    ) -> pnode_pb2.AllocateReply:
        try:
            net = await self._hosted.allocate(request, caller.peer_id)
        except RefusedError as error:
            self._swarm.emit(
                "refused",
                network_id=request.network_id,
                epoch=request.term,
                newer=error.epoch,
                peer=caller.peer_id,
                reason=str(error),
            )
            raise
        net.used_at = loop_time()  # whoever has had it loaded is about to use it
        if request.HasField("access"):
            net.access_changed(request.access)
        for vnode in request.vnodes:
            self._tasks.spawn(self._provide(vnode_key(net.network_id, vnode)))
        if self._warming is None:
            self._warming = self._tasks.spawn(self._warm())
        return pnode_pb2.AllocateReply(
            acceptances=[self._accept(net, vnode, request.lease_s) for vnode in request.vnodes]
        )

    def _accept(self, net: HostedNetwork, vnode: str, lease_s: int) -> common_pb2.Signed:
        me = self._swarm.keypair
        addrs = next((m.addrs for m in self._swarm.members() if m.peer_id == me.peer_id), ())
        allocation = records_pb2.Allocation(
            network_id=net.network_id,
            vnode=vnode,
            host=me.peer_id,
            addrs=addrs,
            term=net.term,
            claimant=net.claimant,
            role="primary",
            lease_s=lease_s,
            manifest=net.manifest,
            standbys=net.assignment.replicas[vnode][1:],
        )
        return me.sign(ACCEPTANCE, allocation.SerializeToString(deterministic=True))

    async def _drop(self, request: pnode_pb2.DropRequest, caller: Caller) -> pnode_pb2.DropReply:
        await self._hosted.ask(request, caller.peer_id)
        return pnode_pb2.DropReply()

    async def _ready(self, request: pnode_pb2.ReadyRequest, caller: Caller) -> pnode_pb2.ReadyReply:
        """Prefetches states for VNodes that may be placed here, and imports torch."""
        await self._hosted.ask(request, caller.peer_id)
        if not _are_blobs(request.states):
            raise bad_request("the request names an invalid state")
        if self._readying >= READYING_MAX:
            raise RefusedError(
                "this peer is prefetching states for too many callers: try again later", code=BUSY
            )
        state_url = open_manifest(request.manifest).state_url
        self._readying += 1
        refs = [request.states[vnode] for vnode in request.vnodes if vnode in request.states]
        try:
            if not state_url:  # a shared store needs no prefetching
                fetched = await self._blobs.prefetch(refs, request.manifest)
                if fetched:
                    self._tasks.spawn(self._release(request.network_id, fetched))
            await self.compute.warm()
        except P2PNetError as error:
            lost = getattr(error, "code", 0) == STATE_LOST
            raise RefusedError(
                f"this peer could not prefetch states: {error}", code=STATE_LOST if lost else FAILED
            ) from None
        finally:
            self._readying -= 1
        return pnode_pb2.ReadyReply()

    async def _serve(self, request: pnode_pb2.ServeRequest, caller: Caller) -> pnode_pb2.ServeReply:
        if self._is_members_user(caller):
            return await self._own_release.serve(request, stays_loaded=not self.compute.paused)
        if request.lease_s and self._hosted.draining and self._limits.me not in caller.peer_ids:
            raise leaving()
        return await self._serving.serve(request, caller.peer_id)

    def _is_members_user(self, caller: Caller) -> bool:
        return self._limits.me in caller.peer_ids and bool(self._swarm.policy().community_id)

    async def _held_release(
        self, request: pnode_pb2.HeldReleaseRequest, caller: Caller
    ) -> pnode_pb2.HeldReleaseReply:
        if not self._is_members_user(caller):
            raise RefusedError("only a member's own user may ask what it holds", code=NOT_GRANTED)
        if request.await_update:
            return pnode_pb2.HeldReleaseReply(updating=await self._follower.await_update())
        return await self._own_release.describe(request.tokenizer)

    async def _round(self, request: pnode_pb2.RoundRequest, caller: Caller) -> pnode_pb2.RoundReply:
        if self._hosted.draining:
            raise leaving()
        if self._worker is None:
            self._worker = ROUND_WORKER.load()(
                self._swarm, self._blobs, self._limits, self.compute, self._memory, self.faults
            )
        return await self._worker.round(request, caller.peer_id)

    # VNode: requests from the orchestrator

    async def _health(
        self, request: vnode_pb2.HealthRequest, caller: Caller
    ) -> vnode_pb2.HealthReply:
        return vnode_pb2.HealthReply(
            vnodes=self._hosted.rows(request.network_id),
            sessions=0 if self._engine is None else self._engine.inference.recent_sessions(),
        )

    async def _save(self, request: vnode_pb2.SaveRequest, caller: Caller) -> vnode_pb2.SaveReply:
        """Stores the states after a decided step, here and on peers."""
        hosted = self._hosted.for_orchestrator(request.network_id, caller.peer_id, request.term)
        if any(vnode not in hosted.vnodes for vnode in request.vnodes):
            raise bad_request("this peer does not host all of the VNodes to save")
        net, vnodes = hosted.net, dict.fromkeys(request.vnodes)
        where = (net.network_id, request.copy_to, net.state_url, net.guard)
        # Frozen states were stored at submission, or by the first snapshot.
        unchanged = {
            vnode: ref
            for vnode in vnodes
            if net.graph.is_frozen(vnode)
            and (ref := self._hosted.state_of(net.network_id, vnode)) is not None
        }
        changed = [vnode for vnode in vnodes if vnode not in unchanged]
        slots = asyncio.Semaphore(SAVED_AT_ONCE)

        async def store(vnode: str) -> common_pb2.BlobRef:
            async with slots:
                if vnode in unchanged:
                    return await self._blobs.keep_copies(unchanged[vnode], *where)
                return await self._blobs.store(states[vnode], *where)

        try:
            if net.graph.rounds and unchanged and request.step == net.base_step:
                states = await hosted.base_states(changed)  # a base model takes long to load
            else:
                states = await hosted.save(request.step, request.norms, changed)
            refs = await asyncio.gather(*map(store, vnodes))
        except ResourceError as error:
            raise RefusedError(str(error), code=NO_MEMORY) from None
        except (P2PNetError, TimeoutError) as error:
            raise refused(error) from None
        stored = dict(zip(vnodes, refs, strict=True))
        for vnode in filter(net.graph.is_frozen, vnodes):
            self._hosted.set_state(net.network_id, vnode, stored[vnode])
        return vnode_pb2.SaveReply(states=stored)

    async def _load(self, request: vnode_pb2.LoadRequest, caller: Caller) -> vnode_pb2.LoadReply:
        """Loads the VNodes now instead of at first use, or sets their states after a round."""
        hosted = self._hosted.for_orchestrator(request.network_id, caller.peer_id, request.term)
        net = hosted.net
        if net.graph.rounds:  # loaded only when inference needs them
            if any(vnode not in request.states for vnode in hosted.vnodes):
                raise bad_request("the request lacks states of VNodes here")
            self._hosted.restart_from(net.network_id, request.step, request.states)
            return vnode_pb2.LoadReply()
        try:
            for vnode in sorted(request.states):
                self._hosted.set_state(net.network_id, vnode, request.states[vnode])
            await hosted.ready()
        except P2PNetError as error:
            raise refused(error) from None
        return vnode_pb2.LoadReply()

    async def _compare(
        self, request: vnode_pb2.CompareRequest, caller: Caller
    ) -> vnode_pb2.CompareReply:
        """Verifies another replica's results by recomputing them."""
        hosted = self._hosted.for_orchestrator(request.network_id, caller.peer_id, request.term)
        if any(part.vnode not in hosted.vnodes for part in request.parts):
            raise bad_request("this peer does not host all of the VNodes to compare")
        with refused_as(FAILED, P2PNetError, prefix="the comparison failed"):
            return vnode_pb2.CompareReply(wrong=await hosted.compare(request, caller.timeout_s))

    # Helpers

    async def _release(self, network_id: str, fetched: tuple[bytes, ...]) -> None:
        """Deletes prefetched states later if the network was placed elsewhere."""
        await asyncio.sleep(READY_KEPT_S)
        if not self._hosted.rows(network_id):
            await self._blobs.release(fetched, network_id)

    async def _provide(self, key: bytes) -> None:
        try:
            await self._swarm.provide(key)
        except P2PNetError as error:  # provider records are only hints for other libp2p tools
            logger.info("could not announce this peer as a provider in the DHT: %s", error)

    async def _warm(self) -> None:
        """Imports torch, which takes seconds, before the first step.

        Waits briefly first, so that the orchestrator can publish the new allocations.
        """
        await asyncio.sleep(WARM_AFTER_S)
        if self.usage.vnodes:
            await self.compute.warm()
        else:
            self._warming = None

    def _start_network(self, net: HostedNetwork, vnodes: Sequence[str]) -> TrainingVNodes:
        return self._get_engine().begin(net, vnodes)

    def _dropped(self, net: HostedNetwork) -> None:
        if self._engine is not None:
            self._engine.inference.dropped(net)

    def _ended(self, net: HostedNetwork) -> None:
        """Cleans up after dropped VNodes, which may restart in a newer term."""
        self._dropped(net)

        def check_moved() -> None:
            output = net.graph.output and net.graph.home(net.graph.output)
            here = [row.vnode for row in self._hosted.rows(net.network_id)]
            if self._engine is not None and output not in here:
                self._engine.inference.output_moved(net.network_id)

        asyncio.get_running_loop().call_later(MOVED_S, check_moved)

    def _load_served(self, net: HostedNetwork, state_of: StateOf) -> LoadedVNodes:
        return self._get_engine().load(net, state_of)

    def _get_engine(self) -> Engine:
        if self._engine is None:
            from p2pnet.vnode.hosting.engine import Engine
            from p2pnet.vnode.hosting.loading import HostContext
            from p2pnet.vnode.router import HopRouter

            swarm, router = self._swarm, HopRouter(self._swarm, self.traffic)
            context = HostContext(
                swarm,
                self.compute,
                router,
                self.faults,
                self._blobs,
                self._hosted.state_of,
                self._memory,
                self._gateways,
            )
            self._engine = Engine(context, self._deliver)
        return self._engine


def _are_blobs(states: Mapping[str, common_pb2.BlobRef]) -> bool:
    return all(
        len(ref.digest) == 32
        and ref.size_bytes <= BLOB_BYTES_MAX
        and len(ref.holders) <= HOLDERS_MAX
        for ref in states.values()
    )
