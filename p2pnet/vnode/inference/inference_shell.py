"""Inference on a host: runs batched forward passes and keeps outputs for callers.

`BatchScheduler` (`batching.py`) decides what runs when. This module runs it and sends the outputs
to the next hosts. The network's output is kept until its caller collects it. A failure is sent to
the output's host, which reports it to the caller.

Replies that a user waits for preempt the node's other work (`p2pnet.compute.preemption`). They have
a scheduler of their own, or they would wait behind a background batch that waits for training.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

from p2pnet.base.core import keep_latest
from p2pnet.base.driver import Alarm, Driver, TaskSet, loop_time
from p2pnet.compute.preemption import urgent
from p2pnet.errors import P2PNetError, RefusedError, ResourceError, UsageError
from p2pnet.graph.stages import Stage, inference_stages_of
from p2pnet.graph.training_mode import whole_steps
from p2pnet.hops import tensors
from p2pnet.hops.refusals import BAD_REQUEST, FAILED, TEXT_TOO_LONG, clip, refusal, refused_as
from p2pnet.hops.spans import Fields, SpanContext, Tracing, named
from p2pnet.hops.tensors import Array, Buffer, codec_of
from p2pnet.hops.timings import REPLY_S
from p2pnet.v1 import common_pb2, vnode_pb2
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.hosted_network import SERVED_TERM, HostedNetwork
from p2pnet.vnode.hosting.reservations import Reservations
from p2pnet.vnode.inference.batch_runner import Failure, Result, run_batch
from p2pnet.vnode.inference.batching import (
    BatchDone,
    BatchItem,
    BatchScheduler,
    Effect,
    Event,
    InputArrived,
    Reject,
    RunBatch,
    VNodesDropped,
)
from p2pnet.vnode.inference.outputs import Outputs
from p2pnet.vnode.inference.recent_sessions import RecentSessions
from p2pnet.vnode.inference.request_validation import (
    computes_output,
    is_whole_network,
    validate_request,
    wanted,
)
from p2pnet.vnode.inference.session_chunks import HostGeneration, Pack, SessionChunk, evicted
from p2pnet.vnode.inference.sessions import (
    SESSION_NETWORKS_MAX,
    SESSIONS_MAX,
    Session,
    Sessions,
)
from p2pnet.vnode.inference.top_logits import TopLogits
from p2pnet.vnode.router import HopFailed, HopRouter, TermEnded

if TYPE_CHECKING:
    from p2pnet.vnode.hosting.loading import LoadedVNodes
    from p2pnet.vnode.training.stage_runner import StageRunner


logger = logging.getLogger(__name__)

LOADING_MAX = 16  # batches that wait for VNodes to load
REMOTE_CALLS_MAX = 16  # batches that wait for a remote expert without blocking others
GENERATION_S = 1.0  # the longest that this host generates before it replies

Deliver = Callable[[vnode_pb2.ForwardRequest, Buffer | None], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class _Pass:
    """A request with the stage that runs it here."""

    net: HostedNetwork
    loaded: LoadedVNodes
    stage: Stage
    common: vnode_pb2.ForwardRequest  # the fields common to all stages: see `_ONE_HOP`
    tokens: int  # in this chunk of a session; 0: no session
    choice: TopLogits
    generation: HostGeneration | None

    @property
    def is_urgent(self) -> bool:
        """Whether it is part of a reply."""
        return bool(self.common.session) and not self.common.background


# The request fields that apply to a single hop.
_ONE_HOP = (
    "term", "vnode", "source", "slot", "also", "tensor", "collect", "forwarded", "generation",
)  # fmt: skip


@dataclass(eq=False)
class Inference:
    """The inference requests on this host. Runs on the gRPC thread.

    Args:
        me: this host's peer id.
        deliver: passes a request to a VNode on this host.
    """

    me: str
    compute: ComputePool
    router: HopRouter
    memory: Reservations
    deliver: Deliver

    def __post_init__(self) -> None:
        self._schedulers = {is_urgent: BatchScheduler() for is_urgent in (True, False)}
        self._drivers = {
            is_urgent: Driver[Event, Effect, None](scheduler, self._carry_out)
            for is_urgent, scheduler in self._schedulers.items()
        }
        self._sessions = Sessions(self.memory)
        self._sessions_alarm = Alarm(self._expire_sessions)
        self._recent = RecentSessions()
        self._outputs = Outputs()
        self._loading = 0
        self._remote_calls = 0
        self._replica_stages: dict[tuple[str, int, int, int], tuple[Stage, ...]] = {}
        self._tasks = TaskSet("forward passes")

    async def close(self) -> None:
        """Cancels all requests."""
        for driver in self._drivers.values():
            driver.close()
        self._sessions_alarm.stop()
        await self._tasks.close()

    async def forward(
        self,
        net: HostedNetwork,
        loaded: LoadedVNodes,
        request: vnode_pb2.ForwardRequest,
        payload: Buffer | None,
        timeout_s: float,
    ) -> tuple[vnode_pb2.HopReply, Buffer | None]:
        """Takes one input of a request; replies with the output if `collect` is set.

        Raises:
            RefusedError: invalid request.
            MalformedError: invalid tensor.
        """
        self.take(net, loaded, request, payload)
        if request.collect and computes_output(net.graph, loaded.inference_stages):
            return await self.collect(net, request.request_id, timeout_s, request.ip_group)
        return vnode_pb2.HopReply(), None

    def recent_sessions(self) -> int:
        """This host's load, by which clients choose among a release's hosts."""
        return self._recent.counts(loop_time())[self.me]

    def dropped(self, net: HostedNetwork) -> None:
        """Drops the sessions and incomplete requests of VNodes that have left this host."""
        self._sessions.drop_all_of((net.network_id, net.term))
        for driver in self._drivers.values():
            driver.feed(VNodesDropped((net.network_id, net.term)))

    def output_moved(self, network_id: str) -> None:
        """Fails the calls that wait here for a network's outputs, as its last VNode has moved."""
        self._outputs.fail_all(
            lambda key: isinstance(key, tuple) and key[0] == network_id,
            ResourceError("the VNode of the output has moved: ask again"),
        )

    async def collect(
        self, net: HostedNetwork, request_id: bytes, timeout_s: float, group: str
    ) -> tuple[vnode_pb2.HopReply, Buffer | None]:
        """Waits for the output of a request; replies with it, or refuses after a timeout."""
        try:
            patience_s = max(0.0, timeout_s - REPLY_S)
            output = await self._outputs.wait((net.network_id, request_id), patience_s, group)
        except RefusedError as error:
            code = cast("common_pb2.RefusalCode", error.code)
            return vnode_pb2.HopReply(refusal=refusal(code, str(error))), None
        except (TimeoutError, ResourceError) as error:
            detail = str(error) or "the output was not ready in time"
            return vnode_pb2.HopReply(refusal=refusal(FAILED, detail)), None
        codec = tensors.AUTO_CODEC if net.graph.context else tensors.RAW
        head, payload = tensors.encode(output, codec)
        return vnode_pb2.HopReply(tensor=head), payload

    def take(
        self,
        net: HostedNetwork,
        loaded: LoadedVNodes,
        request: vnode_pb2.ForwardRequest,
        payload: Buffer | None,
    ) -> None:
        """Takes one input of a request, or a failure notice. Raises as `forward`."""
        if request.failed:
            if request.vnode == net.graph.output:
                key = (net.network_id, request.request_id)
                error = RefusedError(clip(request.failed), code=request.failure_code or FAILED)
                self._outputs.fail(key, error, request.ip_group)
            return
        head = validate_request(net.graph, self._stages(net, loaded, request.replica), request)
        tensor = tensors.decode(request.tensor, payload, bytes_max=head.bytes_max)
        common = vnode_pb2.ForwardRequest()
        common.CopyFrom(request)
        for field in _ONE_HOP:
            common.ClearField(field)
        choice = TopLogits(request.top_k, request.top_logprobs, tuple(request.next))
        alone = len(tensor) > 1 or not request.together or request.hidden or request.segments
        whole = len(tensor) == 1 and is_whole_network(net.graph, head.places[0][0])
        generates = whole and request.HasField("generation")
        generated = None
        if generates:
            with refused_as(BAD_REQUEST, UsageError):
                generated = loaded.decoder.parse_generation(request, head.tokens)
        if request.session:
            self._recent.used(request.session, self.me, loop_time())
        samples_max = len(tensor) if net.graph.mixes_samples else net.graph.batch_max
        for stage, place in head.places:
            here = _Pass(net, loaded, stage, common, head.tokens, choice, generated)
            self._drivers[here.is_urgent].feed(
                InputArrived(
                    stage=(net.network_id, net.term, request.replica, stage.nodes[0]),
                    request=request.request_id,
                    place=place,
                    places=len(stage.inputs),
                    samples=len(tensor),
                    size_bytes=tensor.nbytes,
                    tensor=tensor,
                    where=here,
                    together_max=SESSIONS_MAX if request.session else samples_max,
                    session=request.session,
                    shared=0 if alone or head.tokens > 1 else head.tokens,
                    owner=(net.network_id, net.term),
                    group=request.ip_group,
                )
            )

    def _stages(self, net: HostedNetwork, loaded: LoadedVNodes, replica: int) -> Sequence[Stage]:
        """The stages of the VNodes for which this host is replica number `replica`."""
        if not net.assignment.copied:
            return loaded.inference_stages
        key = (net.network_id, net.term, net.assignment.number, replica)
        if key not in self._replica_stages:
            here = [v for v in loaded.vnodes if net.assignment.copy(v, replica) == self.me]
            found = inference_stages_of(net.graph, here)
            keep_latest(self._replica_stages, key, found, SESSION_NETWORKS_MAX)
        return self._replica_stages[key]

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case Reject():
                at = _pass_of(effect)
                self._fail(at, Failure(f"{at.stage.nodes[0]}: {effect.reason}"))
            case RunBatch():
                self._tasks.spawn(self._run(effect))

    # Running

    async def _run(self, run: RunBatch) -> None:
        first, began_ns = _pass_of(run.parts[0]), time.time_ns()
        node = first.stage.nodes[0]
        try:
            if first.loaded.hosted is None:
                await self._load(first)
            results = await self._compute_all(run, first)
        except Exception as error:
            if not isinstance(error, P2PNetError):
                logger.exception("%s of network %s failed", node, first.net.graph.name)
            results = [Failure(f"{node}: {error}")] * len(run.parts)
        finally:
            generated = len(first.generation.tokens) if first.generation else 0
            self._drivers[first.is_urgent].feed(BatchDone(max(1, generated)))
        for part, result in zip(run.parts, results, strict=True):
            if (place := _place(_pass_of(part))) is not None:
                problem = result.reason if isinstance(result, Failure) else ""
                name = named("forward", first.stage.nodes)
                fields: Fields = {"network": first.net.graph.name, "requests": len(run.parts)}
                place.ended(name, began_ns, fields, peer=self.me, failed=problem)
            if isinstance(result, Failure):
                self._fail(_pass_of(part), result)
            else:
                self._send_outputs(_pass_of(part), result)

    async def _load(self, first: _Pass) -> None:
        """Loads VNodes without blocking other batches, as fetching a state may take long."""
        if self._loading >= LOADING_MAX:
            raise ResourceError(
                "too many requests wait for VNodes that this host is loading: try again later"
            )
        self._loading += 1
        try:
            self._drivers[first.is_urgent].feed(BatchDone())
            with urgent():  # or each VNode would wait for a training pass
                await first.loaded.ready()
        finally:
            self._loading -= 1

    async def _compute_all(self, run: RunBatch, first: _Pass) -> list[Result]:
        if first.net.term != SERVED_TERM:  # a paused node serves only its own user
            self.compute.refuse_if_paused()
        hosted, nodes = first.loaded.hosted, wanted(first.net.graph, first.stage)
        if hosted is None:
            raise ResourceError("the VNodes are no longer in memory")
        if first.stage.elsewhere:
            return await self._call_remote(run, first)
        if not first.is_urgent:
            self.compute.batches += 1
        if not first.common.session:
            return await self.compute.run(run_batch, hosted.do_infer, first.stage, nodes, run.parts)
        owner = first.net.network_id, first.net.term
        try:
            with self._sessions.computing(owner, hosted.device, loop_time):
                if first.common.segments:  # a pack runs alone
                    return [await self._continue_pack(run, hosted, nodes)]
                return await self._continue(run, hosted, nodes)
        finally:
            self._sessions_alarm.by(self._expire_sessions())

    async def _continue(
        self, run: RunBatch, hosted: StageRunner, nodes: Sequence[str]
    ) -> list[Result]:
        """Computes the next chunks of sessions, each with its KV cache."""
        results: dict[bytes, Result] = {}
        chunks: list[SessionChunk] = []
        # A stable order lets the caches stay stacked between decode steps.
        for part in sorted(run.parts, key=lambda item: item.session):
            here = _pass_of(part)
            position = here.common.position
            session = self._sessions.take((run.stage, part.session), position, loop_time())
            end = position + here.tokens
            tokens_max = min(whole_steps(end), here.net.graph.context_tokens)
            if session is None:
                results[part.request] = evicted(here.stage, position)
            elif not self._reserve(here, session, tokens_max):
                results[part.request] = _lacks_memory(here, end, TEXT_TOO_LONG)
            else:
                if here.generation is not None:
                    here.generation.count = min(here.generation.count, tokens_max - end + 1)
                chunks.append(SessionChunk(part, session, position, here.choice, here.generation))
        first = _pass_of(run.parts[0])
        if chunks:
            last = all(_pass_of(chunk.item).common.last for chunk in chunks)
            now = asyncio.get_running_loop().time  # a compute worker has no loop
            until = now() + GENERATION_S

            def has_time() -> bool:
                others = self._schedulers[first.is_urgent].is_wanted or self.compute.is_wanted
                return not others and now() < until

            hidden = first.common.hidden
            with first.loaded.capturing(), urgent(first.is_urgent):
                found = await self.compute.run(
                    hosted.decoder.do_continue, first.stage, nodes, chunks, last, hidden, has_time
                )
            for chunk, result in zip(chunks, found, strict=True):
                results[chunk.item.request] = result
                generated = chunk.generation.tokens[:-1] if chunk.generation else ()
                chunk.session.tokens = chunk.position + _pass_of(chunk.item).tokens + len(generated)
                self._sessions.put((run.stage, chunk.item.session), chunk.session, loop_time())
        return [results[part.request] for part in run.parts]

    async def _continue_pack(
        self, run: RunBatch, hosted: StageRunner, nodes: Sequence[str]
    ) -> Result:
        """Computes the next tokens of a session's several sequences."""
        (part,) = run.parts
        here = _pass_of(part)
        segments, targets = here.common.segments, here.common.targets
        key = run.stage, part.session, "packs"  # chunks must not continue it
        if (session := self._sessions.take_packed(key, segments, loop_time())) is None:
            return evicted(here.stage, max(each.position for each in segments))
        pack = Pack(part, session, segments, targets)
        capacity = pack.capacity(here.net.graph.context_tokens)
        if not self._reserve(here, session, capacity, len(segments)):
            # A validation may wait for room. Other callers send fewer sequences, or give up.
            waits = len(segments) == 1 and max(targets) >= 0
            tokens = sum(each.position + each.tokens for each in segments)
            return _lacks_memory(here, tokens, FAILED if waits else TEXT_TOO_LONG)
        with here.loaded.capturing(), urgent(here.is_urgent):
            found = await self.compute.run(hosted.decoder.do_pack, here.stage, nodes, pack)
        self._sessions.put(key, session, loop_time())
        return found

    def _reserve(self, here: _Pass, session: Session, tokens: int, sequences: int = 1) -> bool:
        """Reserves the memory for a session of this size; returns whether there is enough."""
        session.id, session.group = here.common.session, here.common.ip_group
        session.owner = here.net.network_id, here.net.term
        session.reserved_bytes = here.loaded.session_bytes
        session.context_bytes, session.tokens_max = here.loaded.context_bytes, tokens
        return self._sessions.grow(session.owner, here.loaded.session_excess(tokens, sequences))

    def _expire_sessions(self) -> float:
        self._sessions.expire(loop_time())
        deadline = self._sessions.deadline()
        return math.inf if deadline is None else deadline

    async def _call_remote(self, run: RunBatch, first: _Pass) -> list[Result]:
        """Calls a remote expert; up to REMOTE_CALLS_MAX such calls block no other batch."""
        if self._remote_calls < REMOTE_CALLS_MAX:
            self._drivers[first.is_urgent].feed(BatchDone())
        self._remote_calls += 1
        try:
            return await first.loaded.elsewhere.infer(first.stage, run.parts)
        finally:
            self._remote_calls -= 1

    # Forwarding

    def _send_outputs(self, done: _Pass, outputs: Mapping[str, Array]) -> None:
        net, replica = done.net, done.common.replica
        if net.graph.output in done.stage.nodes:
            key = (net.network_id, done.common.request_id)
            self._outputs.settle(key, outputs[net.graph.output], done.common.ip_group)
        # By tensor and host; by tensor and receiver if the host is unknown.
        hops: dict[tuple[str, str], vnode_pb2.ForwardRequest] = {}
        for edge in done.stage.outputs:
            home = net.graph.home(edge.consumer)
            host = net.assignment.copy(home, replica) if replica else net.locations.get(home)
            where = edge.node, host or edge.consumer
            if where in hops:
                hops[where].also.add(vnode=edge.consumer, slot=edge.slot)
                continue
            hop = hops[where] = vnode_pb2.ForwardRequest(
                term=net.term, vnode=edge.consumer, source=edge.node, slot=edge.slot
            )
            hop.MergeFrom(done.common)
        for hop in hops.values():
            self._tasks.spawn(self._hop(done, hop, outputs[hop.source]))

    def _fail(self, done: _Pass, failure: Failure) -> None:
        """Reports a failure to the output's host, and through it to the caller."""
        graph = done.net.graph
        hop = vnode_pb2.ForwardRequest(
            network_id=done.net.network_id,
            term=done.net.term,
            request_id=done.common.request_id,
            vnode=graph.output,
            failed=clip(failure.reason),
            failure_code=failure.code,
            replica=done.common.replica,
            ip_group=done.common.ip_group,
        )
        self._tasks.spawn(self._hop(done, hop, None))

    async def _hop(self, done: _Pass, hop: vnode_pb2.ForwardRequest, output: Array | None) -> None:
        net, began_ns, place = done.net, time.time_ns(), _place(done)
        try:
            payload = None
            if output is not None:
                codec = codec_of(net.graph.codec_of(hop.source))
                head, payload = await self.router.encode(net, hop.vnode, output, codec)
                hop.tensor.CopyFrom(head)
            host = await self.router.send(net, hop, payload, lambda: self.deliver(hop, payload))
            if place is not None and host != self.me:
                span = place.below(hop.vnode, hop.source, hop.slot)
                size = {"bytes": 0 if payload is None else len(payload)}
                span.ended(f"hop to {hop.vnode}", began_ns, size, peer=self.me)
        except TermEnded:
            pass
        except (HopFailed, P2PNetError) as error:
            logger.info("an inference request of network %s failed: %s", net.graph.name, error)
            if not hop.failed:
                self._fail(done, Failure(f"{hop.vnode} cannot be reached: {error}"))


def _lacks_memory(here: _Pass, tokens: int, code: common_pb2.RefusalCode) -> Failure:
    return Failure(
        f"a host of {here.net.graph.name} lacks the memory for a text of {tokens} tokens: shorten "
        "it, or raise that host's --memory",
        code,
    )


def _place(done: _Pass) -> SpanContext | None:
    """A stage's position in its request's trace; None if the request is not traced."""
    if Tracing.spans is None:
        return None
    answer = Tracing.spans.answer(done.net.network_id, done.common.request_id)
    return None if answer is None else answer.below("forward", done.stage.nodes[0])


def _pass_of(item: BatchItem | Reject) -> _Pass:
    assert isinstance(item.where, _Pass)
    return item.where
