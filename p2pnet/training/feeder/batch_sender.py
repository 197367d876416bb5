"""Sends batches, split into micro-batches, and decisions to the hosts of VNodes.

Each edge gets its micro-batches in order, step by step, and the number in transit is limited. If a
host is busy, the sender retries for a while; so a slow host slows down the feeder.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from itertools import product

from p2pnet.base.backoff import Backoff
from p2pnet.base.driver import TaskSet
from p2pnet.base.units import format_size
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.data.batching import StepBatch
from p2pnet.errors import BatchError, LocalError, RemoteError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.packed import training_graph
from p2pnet.graph.settings import TARGET, TRAIN
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.frames import PAYLOAD_BYTES_MAX, Buffer
from p2pnet.hops.refusals import Meaning, meaning
from p2pnet.hops.spans import Tracing
from p2pnet.hops.targets import batch_samples
from p2pnet.hops.tensors import AUTO_CODEC, LOSSY, RAW, Array, codec_of, encode, encode_all
from p2pnet.hops.timings import hop_timeout_s
from p2pnet.training.batches import SubgraphBatches
from p2pnet.training.feeder.feeder import STALL_MAX_S
from p2pnet.training.feeder.feeder_events import FeedFailed, FeedStep, SendDecision, with_cure
from p2pnet.v1 import common_pb2, vnode_pb2

HOPS_MAX = 32  # in transit at a time
BUSY_S = 15.0  # how long to retry a busy host while no step makes progress, plus a slow step
BUSY_PAUSE_S = 0.01  # between tries; doubles up to BUSY_PAUSE_MAX_S
BUSY_PAUSE_MAX_S = 0.5
HOLD_S = 0.002  # a decision waits this long to piggyback on a batch, saving a hop per host

Request = vnode_pb2.TrainRequest | vnode_pb2.SubgraphsRequest | vnode_pb2.DecidedRequest


def _payload_limits(graph: CompiledGraph) -> dict[str, int]:
    """By node, how many samples or tokens of its output fit a hop's payload; the fewest first."""
    found = {}
    length = mode_of(graph).size_of(1, graph.max_length)
    for node in graph.nodes:
        size_bytes = node.output.size_bytes // length
        if graph.codec_of(node.id) in LOSSY:
            size_bytes //= 4  # at best
        if size_bytes:
            found[node.id] = PAYLOAD_BYTES_MAX // size_bytes
    return dict(sorted(found.items(), key=lambda item: item[1]))


class BatchSender:
    """Feeds one network's VNodes. Runs on the session's event loop.

    Args:
        on_failed: called if a host was unreachable, or refused.
        on_error: called if a batch is invalid or the local node has stopped; this ends the run.
    """

    def __init__(
        self,
        session: Session,
        network: NetworkInfo,
        graph: CompiledGraph,
        on_failed: Callable[[FeedFailed], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        self._session = session
        self._network = network
        self._graph = graph = training_graph(graph)
        fed = (node for name in (*graph.inputs, TARGET) for node, _ in graph.consumers(name))
        # VNodes whose hosts receive decisions from the feeder.
        self._decision_vnodes = (
            graph.vnodes()
            if graph.experts == TRAIN or graph.copied
            else tuple(dict.fromkeys(map(graph.home, fed)))
        )
        self._payload_limits = _payload_limits(graph)
        self._on_failed = on_failed
        self._on_error = on_error
        self._tasks = TaskSet(on_error=self._end_run)
        self._mode = mode_of(graph)
        self._patience_s = BUSY_S + graph.slow_step_s
        self._decided = 0, 0  # term and step
        self._progress_at = 0.0
        self._term = 0
        self._steps: asyncio.Queue[FeedStep] = asyncio.Queue()  # limited by the window
        self._worker: asyncio.Task[None] | None = None
        self._room = asyncio.Semaphore(HOPS_MAX)
        self._bytes = 0  # in transit
        self._hops: dict[asyncio.Task[None], int] = {}  # task -> step
        self._newest: dict[tuple[str, str], asyncio.Task[None]] = {}  # hop, by host and receiver
        self._held: tuple[SendDecision, asyncio.TimerHandle] | None = None
        self._unsent_decisions: dict[str, SendDecision] = {}  # the newest, by host
        self._decision_tasks: dict[asyncio.Task[None], None] = {}  # one per host

    def feed(self, fed: FeedStep) -> None:
        """Queues a batch; cancels messages that it makes obsolete."""
        self._note_decision(fed.term, fed.decided_step)
        if fed.term != self._term:
            self._stop()
            self._term, self._steps = fed.term, asyncio.Queue()
        for hop, step in self._hops.items():
            if step <= fed.decided_step:
                hop.cancel()
        if self._held is not None:
            decision, _ = self._held
            if decision.term != fed.term or decision.step <= fed.decided_step:
                self._drop_held_decision()
        self._steps.put_nowait(fed)
        if self._worker is None:
            self._worker = self._tasks.spawn(self._send_batches(self._steps))

    def send_decision(self, decided: SendDecision) -> None:
        """Sends a decision to hosts, unless a batch that carries it follows within HOLD_S.

        Only the newest decision is sent. If callers may train the network (`experts: train`), it
        goes to all hosts immediately, since callers may request the result next.
        """
        self._note_decision(decided.term, decided.step)
        self._drop_held_decision()
        if self._graph.experts == TRAIN:
            self._send_decision_to_all(decided)
            return
        timer = asyncio.get_running_loop().call_later(HOLD_S, self._send_decision_to_all, decided)
        self._held = decided, timer

    def note_progress(self) -> None:
        """Keeps retrying busy hosts, since a step was decided, or is still being worked on."""
        self._progress_at = asyncio.get_running_loop().time()

    def _note_decision(self, term: int, step: int) -> None:
        if (term, step) != self._decided:
            self._decided = term, step
            self.note_progress()

    def _drop_held_decision(self) -> None:
        if self._held is not None:
            self._held[1].cancel()
            self._held = None

    def _send_decision_to_all(self, decided: SendDecision) -> None:
        self._held = None
        for host in dict.fromkeys(
            host for vnode in self._decision_vnodes for host in decided.assignment.living(vnode)
        ):
            if host not in self._unsent_decisions:
                task = self._tasks.spawn(self._send_decisions_to(host))
                self._decision_tasks[task] = None
                task.add_done_callback(self._decision_tasks.pop)
            self._unsent_decisions[host] = decided

    async def flush(self) -> None:
        """Waits until hosts have received the last decision.

        With a single host it only waits until the decision is sent, since messages stay in order.
        """
        if len(self._decision_tasks) > 1:
            await asyncio.wait(list(self._decision_tasks))
        elif self._decision_tasks:
            await asyncio.sleep(0)  # lets the task send it

    async def close(self) -> None:
        """Cancels everything that is being sent."""
        self._drop_held_decision()
        self._stop()
        await self._tasks.close()

    def _stop(self) -> None:
        if self._worker is not None:
            self._worker.cancel()
            self._worker = None
        for hop in self._hops:
            hop.cancel()

    def _end_run(self, error: BaseException) -> None:
        self._on_error(error if isinstance(error, Exception) else LocalError(str(error)))

    def _host(self, fed: FeedStep, node: str, shard: int = 0) -> str:
        return fed.assignment.host(self._graph.home(node), shard)

    # Batches

    async def _send_batches(self, steps: asyncio.Queue[FeedStep]) -> None:
        while True:
            fed = await steps.get()
            content = fed.batch.content
            if isinstance(content, SubgraphBatches):
                await self._feed_parts(fed, content)
            else:
                assert isinstance(content, StepBatch)
                await self._feed_all(fed, content)

    async def _feed_all(self, fed: FeedStep, content: StepBatch) -> None:
        parts, shards = content.micro_batches, self._graph.lanes
        in_shard, samples = len(parts) // shards, batch_samples(self._graph, parts)
        # Interleave the shards, so that all hosts can start.
        for place, shard in product(
            range(in_shard), range(shards) if fed.shards is None else fed.shards
        ):
            index = shard * in_shard + place
            self._check_payloads(fed, parts[index][TARGET], shard)
            for name, array in parts[index].items():
                tensor, payload = await self._encode(name, array)
                for (node, slot), *others in self._receivers(fed, name, shard):
                    request = vnode_pb2.TrainRequest(
                        id=self._id(fed, index, fed.assignment.attempts[shard]),
                        vnode=node,
                        direction=vnode_pb2.DIRECTION_FORWARD,
                        source=name,
                        slot=slot,
                        tensor=tensor,
                        decided_step=fed.decided_step,
                        batch_samples=samples,
                        norms=fed.norms,
                        also=[vnode_pb2.Slot(vnode=other, slot=at) for other, at in others],
                        micro_batches=content.packs,
                    )
                    await self._send(fed, self._host(fed, node, shard), node, request, payload)

    def _check_payloads(self, fed: FeedStep, target: Array, shard: int) -> None:
        """Raises BatchError if hosts could not send a micro-batch's activations to each other."""
        graph, size = self._graph, self._mode.size_of(*target.shape[:2])
        for node, most in self._payload_limits.items():
            if size <= most:
                return
            host = self._host(fed, node, shard)
            takers = (self._host(fed, taker, shard) for taker, _ in graph.consumers(node))
            if any(other != host for other in takers):
                advice = f"use a batch size of at most {most * graph.micro_batches}"
                if self._mode.counts_tokens or not most:
                    advice = f"use samples of at most {most} tokens" if most else "use one host"
                raise BatchError(
                    f"the output of {node} for this batch is more than the "
                    f"{format_size(PAYLOAD_BYTES_MAX)} that hosts of {graph.name} can send at "
                    f"once: {advice}"
                )

    def _receivers(self, fed: FeedStep, name: str, shard: int) -> list[list[tuple[str, int]]]:
        """The nodes and slots that take an input, in groups that get one message each."""
        by_host: dict[str, list[tuple[str, int]]] = {}
        for node, slot in self._graph.consumers(name):
            by_host.setdefault(self._host(fed, node, shard), []).append((node, slot))
        return list(by_host.values())

    async def _feed_parts(self, fed: FeedStep, content: SubgraphBatches) -> None:
        """Announces a subgraph step to every host, with the batches of that host's subgraphs."""
        at: dict[str, list[str]] = {self._host(fed, vnode): [] for vnode in self._graph.vnodes()}
        for part in content.batches:
            at[self._host(fed, self._graph.parts[part].nodes[0])].append(part)
        for host, parts in at.items():
            heads, payload = encode_all(
                [array for part in parts for array in content.batches[part]]
            )
            left = iter(heads)
            batches = [
                vnode_pb2.SubgraphBatch(
                    part=part, tensors=[next(left) for _ in content.batches[part]]
                )
                for part in parts
            ]
            request = vnode_pb2.SubgraphsRequest(
                id=self._id(fed), parts=batches, decided_step=fed.decided_step, norms=fed.norms
            )
            what = ", ".join(parts) or f"the host of {self._graph.name}"
            await self._send(fed, host, what, request, payload)

    def _id(self, fed: FeedStep, micro_batch: int = 0, attempt: int = 0) -> vnode_pb2.StepId:
        return vnode_pb2.StepId(
            network_id=self._network.network_id,
            term=fed.term,
            step=fed.step,
            micro_batch=micro_batch,
            attempt=attempt,
        )

    async def _encode(self, name: str, array: Array) -> tuple[common_pb2.Tensor, Buffer]:
        """Encodes an array: raw without a copy, or with a lossy codec in another thread."""
        codec = codec_of(self._graph.codec_of(name))
        if codec in (AUTO_CODEC, RAW) or array.dtype.kind != "f":
            return encode(array, RAW)
        return await asyncio.to_thread(encode, array, codec)

    async def _send(
        self, fed: FeedStep, host: str, what: str, request: Request, payload: Buffer
    ) -> None:
        """Starts to send a request, once fewer than HOPS_MAX are in transit."""

        def done(task: asyncio.Task[None]) -> None:
            del self._hops[task]
            self._room.release()

        await self._room.acquire()
        before = self._newest.get((host, what))
        task = self._tasks.spawn(self._hop(fed, host, what, request, payload, before))
        self._newest[host, what] = task
        self._hops[task] = fed.step
        task.add_done_callback(done)

    async def _hop(
        self,
        fed: FeedStep,
        host: str,
        what: str,
        request: Request,
        payload: Buffer,
        before: asyncio.Task[None] | None,
    ) -> None:
        size_bytes, began_ns = memoryview(payload).nbytes, time.time_ns()
        self._bytes += size_bytes
        try:
            await self._send_with_retries(fed, fed.step, host, what, request, payload, before)
        finally:
            self._bytes -= size_bytes
        if Tracing.spans is not None:
            step = Tracing.spans.step(self._network.network_id, fed.step)
            if step is not None:
                hop = step.below(what, request.SerializeToString(deterministic=True).hex())
                hop.ended(f"hop to {what}", began_ns, {"bytes": size_bytes})

    # Decisions

    async def _send_decisions_to(self, host: str) -> None:
        decision: SendDecision | None = None
        try:
            while self._unsent_decisions[host] is not decision:
                decision = self._unsent_decisions[host]
                request = vnode_pb2.DecidedRequest(
                    network_id=self._network.network_id,
                    term=decision.term,
                    step=decision.step,
                    norms=decision.norms,
                )
                what = f"the host of {self._graph.name}"
                await self._send_with_retries(
                    decision, decision.step + 1, host, what, request, None
                )
        finally:
            del self._unsent_decisions[host]

    # Both

    async def _send_with_retries(
        self,
        fed: FeedStep | SendDecision,
        step: int,
        host: str,
        what: str,
        request: Request,
        payload: Buffer | None,
        before: asyncio.Task[None] | None = None,
    ) -> None:
        """Sends a request with retries. Calls `on_failed` for `step` if it fails.

        A busy host is computing earlier steps, and has not failed as long as those progress. A
        retry waits for the previous message, `before`, since the host has no room until then.

        Raises:
            BatchError: the batch is invalid.
            LocalError: the local node has stopped.
        """

        def failed(reason: str, newer_term: int = 0) -> None:
            self._on_failed(FeedFailed(fed.term, step, host, reason, newer_term))

        loop = asyncio.get_running_loop()
        began, backoff = loop.time(), Backoff(BUSY_PAUSE_S, BUSY_PAUSE_MAX_S)
        patience_s = self._patience_s
        while True:
            timeout_s = hop_timeout_s(self._bytes)
            try:
                reply, _ = await self._session.hop(host, request, payload, timeout_s=timeout_s)
            except RemoteError as error:
                failed(f"cannot send a batch to {what}: {error}")
                return
            if not reply.HasField("refusal"):
                return
            refusal = reply.refusal
            means = meaning(refusal.code)
            # The orchestrator has just placed the VNode there; the host will learn that shortly.
            early = refusal.code == common_pb2.REFUSAL_CODE_UNKNOWN_TERM
            if not (early or means is Meaning.AGAIN):
                break
            if loop.time() >= max(began, self._progress_at) + patience_s:
                # Its steps may only be slower than estimated.
                self._patience_s = max(patience_s, min(2 * patience_s, STALL_MAX_S))
                break
            await asyncio.sleep(backoff.failed())
            if before is not None:
                await asyncio.wait([before])
        # Any other host would refuse too. If the network is closed, the orchestrator reports why.
        if means is Meaning.NEVER and refusal.code != common_pb2.REFUSAL_CODE_CLOSED:
            name = self._network.name
            raise BatchError(f"network {name}: {with_cure(name, refusal.detail)}")
        stale = refusal.code == common_pb2.REFUSAL_CODE_STALE_TERM
        failed(f"{what} refused a batch: {refusal.detail}", refusal.term if stale else 0)
