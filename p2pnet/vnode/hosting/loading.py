"""Loads VNodes into memory at first use, and reports their steps to the orchestrator."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain, groupby

from p2pnet import wiring
from p2pnet.base.core import keep_latest
from p2pnet.base.keys import STEP
from p2pnet.base.units import CPU, format_size
from p2pnet.errors import ForgedError, MalformedError, P2PNetError
from p2pnet.graph.attestations import norms_name, pack_norms, pack_result, result_name
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import KERNEL_BYTES, sharing_key, uses_kernels
from p2pnet.graph.settings import OFF
from p2pnet.graph.stages import Stage, inference_stages_of
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import clip
from p2pnet.platforms.system import trim_heap
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1 import common_pb2, orchestrator_pb2
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.breakpoints import Breakpoints
from p2pnet.vnode.hosting.device_choice import devices_with_room
from p2pnet.vnode.hosting.extensions import Gateways, RemoteLayers
from p2pnet.vnode.hosting.hosted_network import SERVED_TERM, HostedNetwork, StateOf
from p2pnet.vnode.hosting.reservations import Reservations, Use
from p2pnet.vnode.hosting.spare_memory import SpareMemory
from p2pnet.vnode.inference.decoder import Decoder
from p2pnet.vnode.router import HopRouter
from p2pnet.vnode.training.attestations import DigestRecorder
from p2pnet.vnode.training.stage_runner import StageRunner
from p2pnet.vnode.training.step_events import Report

logger = logging.getLogger(__name__)

REPORT_TIMEOUT_S = 5.0
TIMED_BLOCKS = 2  # of a model, to choose its device
_TIMED_NETWORKS_MAX = 64  # whose faster device is remembered
_TRIMMED_BYTES_MIN = 1 << 20  # a state's size, above which loading leaves garbage in the heap

REMOTE_LAYERS: wiring.Hook[
    Callable[[CompiledGraph, Sequence[Stage], ComputePool, Gateways], RemoteLayers]
] = wiring.Hook("remote layers")


@dataclass(frozen=True, slots=True)
class HostContext:
    """What all networks on a host share.

    Attributes:
        is_cpu_faster: by network id, whether the CPU decodes faster than the GPU. An adapter is
            loaded again after each commit, and its base model should then stay where it is.
    """

    swarm: Peers
    compute: ComputePool
    router: HopRouter
    faults: Breakpoints
    blobs: BlobService
    state_of: StateOf
    memory: Reservations
    gateways: Gateways | None = None
    is_cpu_faster: dict[str, bool] = field(default_factory=dict)


class LoadedVNodes:
    """A network's VNodes on this host, in one term. Runs on the gRPC thread.

    Attributes:
        net: their network.
        errors: by VNode, why it cannot continue.
        session_bytes: the memory that is reserved for their KV caches.
        context_bytes: what those take for the whole context.
    """

    def __init__(self, net: HostedNetwork, vnodes: Sequence[str], context: HostContext) -> None:
        self.vnodes = tuple(vnodes)
        self.errors: dict[str, str] = {}
        self.inference_stages = inference_stages_of(net.graph, vnodes)
        self.session_bytes = mode_of(net.graph).kv_cache_bytes(vnodes)
        self.context_bytes = net.graph.session_bytes(vnodes, net.graph.context)
        self.net = net
        self._context = context
        self._make = context.compute.make_runner or context.faults.make_runner or StageRunner
        self._hosted: StageRunner = self._make(net.graph, vnodes, context.compute.device)
        self._hosted.terms = net.terms
        self._hosted.kernels = reserve_kernels(context.memory, context.compute.device, net)
        self._hosted.cores = context.compute.cores
        self.spare_memory = SpareMemory(context.memory, context.compute.workers)
        self._cache_bytes: dict[int, int] = {}  # by tokens
        self._made = False
        self._released = False
        self._loading = asyncio.Lock()

    @property
    def hosted(self) -> StageRunner | None:
        """The runner for the VNodes; None until they are loaded."""
        return self._hosted if self._made else None

    @cached_property
    def elsewhere(self) -> RemoteLayers:
        """Computes the stages whose layers run in other systems."""
        context = self._context
        assert context.gateways is not None  # without gateways, such VNodes are not admitted
        remote = REMOTE_LAYERS.load()
        return remote(self.net.graph, self._hosted.stages, context.compute, context.gateways)

    async def ready(self) -> StageRunner:
        """Loads the VNodes with their states at first use; raises P2PNetError."""
        if self._made:
            return self._hosted
        async with self._loading:
            if not self._made:
                net, context = self.net, self._context
                if net.graph.checked != OFF:
                    await context.compute.ensure_fingerprint()
                if self._hosted.device != CPU:
                    await self._choose_device()
                await self._load(self._hosted, self.vnodes)
                self._hosted.step = self.net.base_step  # even if all local VNodes are frozen
                self._made = True
        return self._hosted

    async def base_states(self, vnodes: Sequence[str]) -> dict[str, bytes]:
        """The states that some VNodes begin with. It loads no others; raises P2PNetError."""
        runner, step = self._make(self.net.graph, self.vnodes, CPU), self.net.base_step
        await self._load(runner, vnodes)
        runner.step = step
        return await self._context.compute.run(runner.do_save, step, vnodes)

    async def _load(self, runner: StageRunner, vnodes: Sequence[str]) -> None:
        net, context = self.net, self._context
        for vnode in loading_order(net.graph, vnodes):
            ref = context.state_of(net.network_id, vnode)
            try:
                await load_vnode(context.compute, context.blobs, runner, net, vnode, ref)
            except P2PNetError as error:
                self.errors[vnode] = clip(str(error))
                raise

    async def _choose_device(self) -> None:
        """On a node with a GPU, decides where these VNodes are loaded."""
        net, compute, memory = self.net, self._context.compute, self._context.memory
        use = Use.SERVED if net.term == SERVED_TERM else Use.HOSTED

        def with_room(devices: Sequence[str]) -> list[str]:
            return devices_with_room(devices, memory, use, net.network_id, net.graph, self.vnodes)

        devices = with_room(compute.devices)
        if CPU in devices[1:] and self._only_decodes():
            gpu, known = devices[0], self._context.is_cpu_faster
            if net.network_id not in known:
                memory.place(gpu, use, net.network_id)  # the comparison loads some layers there
                is_faster = await self._is_cpu_faster(gpu)
                keep_latest(known, net.network_id, is_faster, _TIMED_NETWORKS_MAX)
            if known[net.network_id]:
                devices = with_room((CPU, gpu))  # other networks may have loaded meanwhile
        memory.place(devices[0], use, net.network_id)
        self._hosted.device = devices[0]
        self._hosted.kernels = reserve_kernels(memory, devices[0], net)

    def _only_decodes(self) -> bool:
        """Whether these VNodes have sessions, and never train. Rounds load VNodes of their own."""
        graph = self.net.graph
        trains = graph.trainable and not graph.rounds and self.net.term != SERVED_TERM
        return graph.is_frozen_sequence_model and self.session_bytes > 0 and not trains

    async def _is_cpu_faster(self, gpu: str) -> bool:
        """Whether the CPU kernels decode some middle layers faster than the GPU does."""
        graph, compute = self.net.graph, self._context.compute
        blocks = [list(block) for _, block in groupby(self.vnodes, graph.block)]
        vnodes = list(chain(*blocks[(len(blocks) - 1) // 2 :][:TIMED_BLOCKS]))
        seconds = []
        for device in (CPU, gpu):
            runner = StageRunner(graph, vnodes, device)
            runner.kernels = reserve_kernels(self._context.memory, device, self.net)
            runner.cores = compute.cores
            await self._load(runner, vnodes)
            try:
                seconds.append(await compute.run(runner.decoder.do_time_decode))
            except MalformedError:  # these layers do not take single tokens on that device
                return device != CPU
        if is_faster := seconds[0] < seconds[1]:
            logger.info("%s decodes faster on this machine's CPU than on its GPU", graph.name)
        return is_faster

    async def settled(self, step: int) -> bool:
        """Waits briefly until `step` and all known decisions are applied; False on timeout."""
        return True

    @property
    def decoder(self) -> Decoder:
        """Runs the sessions of these VNodes."""
        return self._hosted.decoder

    def session_excess(self, tokens: int, sequences: int = 1) -> int:
        """What a session with this many tokens in all needs beyond `session_bytes`.

        It may also use what training has added to the network's reservation.
        """
        graph, memory, network_id = self.net.graph, self._context.memory, self.net.network_id
        if not graph.context:
            return 0
        for length in {0, tokens} - self._cache_bytes.keys():  # decoding asks for every token
            self._cache_bytes[length] = graph.session_bytes(self.vnodes, length)
        needed = self._cache_bytes[tokens] + (sequences - 1) * self._cache_bytes[0]
        added = memory.size_bytes(Use.PACKS, self.spare_memory)
        hosted = memory.size_bytes(Use.HOSTED, network_id)
        if hosted and len(self.vnodes) == len(graph.vnodes()):
            added += max(0, memory.size_bytes(Use.ROUNDS, network_id) - hosted)
        return max(0, needed - self.session_bytes - added)

    @contextmanager
    def capturing(self) -> Iterator[None]:
        """Allows the enclosed computation to capture graphs, within the free memory."""
        memory, decoder, use = self._context.memory, self.decoder, Use.CAPTURED_GRAPHS
        decoder.captured_bytes_max = memory.room_bytes(use, self)
        try:
            yield
        finally:
            # Even an empty reservation would keep superseded VNodes in memory.
            size_bytes = 0 if self._released else decoder.captured_bytes
            if not (size_bytes and memory.reserve(use, self, size_bytes, decoder.drop_captured)):
                memory.release(use, self)
                if decoder.captured_bytes:
                    decoder.drop_captured()

    def release(self) -> None:
        """Releases their evictable reservations, because these VNodes are being dropped."""
        self._released = True
        self.spare_memory.release()
        self._context.memory.release(Use.CAPTURED_GRAPHS, self)


def reserve_kernels(memory: Reservations, device: str, net: HostedNetwork) -> bool:
    """Reserves memory for the compiled CPU kernels; returns whether the network uses them."""
    if device != CPU or not uses_kernels(net.graph):
        return False
    if memory.size_bytes(Use.KERNELS):
        return True
    # The kernels evict only what their network could evict, and so never that network itself.
    priority = Use.ROUNDS if net.graph.rounds else Use.KERNELS
    priority = Use.SERVED if net.term == SERVED_TERM else priority
    room_bytes = memory.room_bytes(priority)
    if room_bytes >= KERNEL_BYTES:
        return memory.reserve(Use.KERNELS, "", KERNEL_BYTES)
    logger.warning(
        "this node has no memory left for its compiled kernels, so it computes %s with torch, "
        "many times slower: raise --memory by %s",
        net.graph.name,
        format_size(KERNEL_BYTES - room_bytes),
    )
    return False


def loading_order(graph: CompiledGraph, vnodes: Sequence[str]) -> Sequence[str]:
    """A language model's largest states come first, as each is in memory twice for a moment."""
    if not (graph.context or graph.is_packed):
        return vnodes
    return sorted(vnodes, key=lambda vnode: -graph.node(vnode).state_bytes)


async def load_vnode(
    compute: ComputePool,
    blobs: BlobService,
    runner: StageRunner,
    net: HostedNetwork,
    vnode: str,
    ref: common_pb2.BlobRef | None,
) -> None:
    """Loads a VNode from a state, or from the seed. Frozen weights are shared with other networks.

    Raises:
        ForgedError: the state is not that of the network's `base_step`.
        P2PNetError: see `BlobService.fetch` and `ComponentStates.do_make`.
    """
    key, state = b"", None
    if ref is not None:
        if isinstance(runner, StageRunner):  # not a simulated one
            key = sharing_key(net.graph, vnode, ref.digest)
        # Knowing a digest gives no access to the weights.
        is_allowed = key and await blobs.adopt(ref, net.network_id)
        if is_allowed and await compute.run(compute.shared_weights.do_share, runner, vnode, key):
            return
        state = await blobs.fetch(ref, net.network_id, net.state_url, net.guard)
    if key and state is not None:
        step = await compute.run(compute.shared_weights.do_make, runner, vnode, key, state)
    else:
        step = await compute.run(runner.do_make, vnode, state)
    if step != (expected := 0 if net.graph.is_frozen(vnode) else net.base_step):
        raise ForgedError(f"received the state of {vnode} after step {step}, not {expected}")
    if len(state or b"") > _TRIMMED_BYTES_MIN:
        del state
        trim_heap()


class Reporter:
    """Reports the steps of a network's local VNodes to the orchestrator, in one term."""

    def __init__(
        self,
        net: HostedNetwork,
        vnodes: Sequence[str],
        hosted: StageRunner,
        context: HostContext,
        statements: DigestRecorder | None,
    ) -> None:
        self.state_lost = False  # a VNode's initial state is lost
        self._statements = statements
        self._net = net
        self._vnodes = tuple(vnodes)
        self._hosted = hosted
        self._swarm, self._compute = context.swarm, context.compute

    async def report_held(self, effect: Report, late: Mapping[str, float]) -> None:
        """Reports that the VNodes hold a step's gradients, and how late other replicas were."""
        step, graph = effect.step, self._net.graph
        held, vnodes = orchestrator_pb2.GradientsHeld(), self._vnodes
        if self._net.assignment.copied:
            # Every replica has the full gradients; the first of each VNode reports the norm.
            assignment, me = self._net.assignment, self._swarm.keypair.peer_id
            vnodes = tuple(vnode for vnode in vnodes if assignment.living(vnode)[:1] == (me,))
        if graph.lanes > 1:
            for host, seconds in late.items():
                held.late.add(host=host, seconds=seconds)
            for shard, got in effect.shards:
                held.shards.add(
                    shard=shard, loss=got.loss, correct=got.correct, samples=got.samples
                )
        elif effect.metrics is not None:
            held.loss = effect.metrics.loss
            held.correct = effect.metrics.correct
            held.samples = effect.metrics.samples
        if self._statements is not None:
            held.statement.CopyFrom(await self._signed_statement(self._statements, effect))
        elif graph.clip_norm:
            squares = await self._squared_norms(step, vnodes)
            held.squares.extend(squares)
        report = orchestrator_pb2.ReportRequest(vnode=self._vnodes[0], held=held, vnodes=vnodes)
        await self._send(report, step, effect.attempt)

    async def _squared_norms(self, step: int, vnodes: Sequence[str]) -> list[float]:
        hosted = self._hosted
        return await self._compute.run_for(hosted, hosted.do_squared_norms, step, vnodes)

    async def _signed_statement(
        self, statements: DigestRecorder, effect: Report
    ) -> common_pb2.Signed:
        """Signs the digests of a step's inputs and outputs, for verification."""
        net, step, repeats = self._net, effect.step, self._net.assignment.repeats
        got, made = await asyncio.to_thread(statements.of, repeats, step)
        if net.graph.clip_norm:
            for vnode in self._vnodes:
                squares = await self._squared_norms(step, (vnode,))
                made[norms_name(vnode)] = pack_norms(squares)
        results = effect.shards or ([] if effect.metrics is None else [(0, effect.metrics)])
        for shard, found in results:
            made[result_name(shard)] = pack_result(found.loss, found.correct, found.samples)
        statement = orchestrator_pb2.StepStatement(
            network_id=net.network_id, term=net.term, step=step, repeats=repeats,
            got=got, made=made, fingerprint=self._compute.fingerprint_of(self._hosted.device),
        )  # fmt: skip
        payload = statement.SerializeToString(deterministic=True)
        return self._swarm.keypair.sign(STEP, payload)

    async def report_trouble(
        self,
        step: int,
        vnode: str,
        reason: str,
        host: str = "",
        repeatable: bool = False,
        *,
        bad_input: bool = False,
    ) -> None:
        """Reports what blocks a step; `host` is the peer that was unreachable, if any."""
        trouble = orchestrator_pb2.HostFailure(
            host=host,
            reason=clip(reason),
            bad_input=bad_input,
            state_lost=self.state_lost,
            repeatable=repeatable,
        )
        await self._send(orchestrator_pb2.ReportRequest(vnode=vnode, failure=trouble), step)

    async def _send(
        self, report: orchestrator_pb2.ReportRequest, step: int, attempt: int = 0
    ) -> None:
        at = report.id
        at.network_id, at.term = self._net.network_id, self._net.term
        at.step, at.attempt = step, attempt
        try:
            await self._swarm.call(self._net.claimant, report, timeout_s=REPORT_TIMEOUT_S)
        except P2PNetError as error:  # the orchestrator detects the stalled step itself
            logger.info("%s could not report to its orchestrator: %s", report.vnode, error)
