"""Sends inference requests to a network's hosts, and follows VNodes that have moved.

A host that no longer has a VNode names the new host and term, and the request is redirected there.
After any other failure, the caller retries. Nothing is sent to a peer that `Recipients` rules out.
The routes come from `route_lookup` and `local_route`.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from weakref import WeakValueDictionary

from p2pnet.base.driver import loop_time
from p2pnet.base.keys import short
from p2pnet.base.progress_shell import report_progress
from p2pnet.base.tasks import all_of
from p2pnet.base.waits import working
from p2pnet.client.connection import RetryBudget
from p2pnet.client.inference.load_balancer import FAILURE_LATENCY_S, LoadBalancer
from p2pnet.client.inference.local_route import LocalRoute
from p2pnet.client.inference.own_node import LocalRelease, Place
from p2pnet.client.inference.prompt_choice import PromptChoice
from p2pnet.client.inference.recipients import Recipients
from p2pnet.client.inference.route_lookup import Route, RouteLookup
from p2pnet.client.inference.session_routes import SessionRoutes
from p2pnet.client.networks import is_pinned
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import (
    MalformedError,
    NotFoundError,
    P2PNetError,
    RefusedError,
    TooLongError,
    UnreachableError,
)
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.otlp import begin_tracing
from p2pnet.hops.refusals import SESSION_EVICTED, TEXT_TOO_LONG, Meaning, meaning
from p2pnet.hops.spans import Tracing
from p2pnet.hops.tensors import Array, Buffer, decode, dtype_name, encode
from p2pnet.hops.timings import hop_timeout_s
from p2pnet.v1 import vnode_pb2
from p2pnet.vnode.inference.top_logits import ALL_LOGITS, TopLogits

REDIRECTS_MAX = 4
REROUTE_PAUSE_S = 0.05
OUTPUT_TIMEOUT_S = 15.0  # see `output_timeout_s`
LONG_AT_ONCE = 2  # concurrent prefill chunks per host, which computes them one after another anyway
WAITING = "waiting"  # the state of a network that cannot be placed at present
ASK_ROUTE_S = 5.0
NOT_ALLOWED = "its host is down, or is neither a trusted node nor has a governor's credential"

Answer = tuple[vnode_pb2.HopReply, memoryview | None]
Request = (
    vnode_pb2.ForwardRequest
    | vnode_pb2.CollectRequest
    | vnode_pb2.SubgraphRequest
    | vnode_pb2.GradientRequest
)


class TransientError(Exception):
    """A request failed, but a retry may succeed. `vnode` and `host` say where, if known."""

    def __init__(self, reason: str, vnode: str = "", host: str = "") -> None:
        super().__init__(reason)
        self.vnode = vnode
        self.host = host


class EvictedError(TransientError):
    """A host has dropped the session's KV cache, so all tokens must be sent again."""


def output_timeout_s(graph: CompiledGraph) -> float:
    """The time that hosts get to compute an output, once they have the inputs."""
    return max(OUTPUT_TIMEOUT_S, graph.slow_step_s)


async def send_to_vnode(
    session: Session,
    recipients: Recipients,
    vnode: str,
    place: Place,
    request: Request,
    payload: Buffer | None,
    *,
    timeout_s: float,
    moved: Callable[[Place], None] | None,
) -> Answer:
    """Sends a request to a VNode's host, setting the request's term for each host that it tries.

    Args:
        moved: called with the VNode's new place after a redirect. If None, redirects are not
            followed.

    Raises:
        TransientError: the request failed, but a retry may succeed.
        RefusedError: a host refused the request permanently.
        UsageError: the local node has stopped.
    """
    why = f"{vnode} has moved {REDIRECTS_MAX} times during the request"
    for _ in range(REDIRECTS_MAX):
        host, term = place
        if not await recipients.allow([host]):
            raise TransientError(f"{vnode}: {NOT_ALLOWED}", vnode, host)
        if isinstance(request, vnode_pb2.GradientRequest):
            request.id.term = term
        else:
            request.term = term
        try:
            with working(f"computing on peer {short(host)}"):
                answer = await session.hop(host, request, payload, timeout_s=timeout_s)
        except UnreachableError as error:
            raise TransientError(str(error), vnode, host) from None
        if not answer[0].HasField("refusal"):
            return answer
        refusal = answer[0].refusal
        new_place = (refusal.host or host, refusal.term)
        means = meaning(refusal.code)
        is_redirect = means is Meaning.ELSEWHERE and refusal.term >= term and new_place != place
        if means is Meaning.AGAIN:
            why = refusal.detail
            await asyncio.sleep(REROUTE_PAUSE_S)
        elif is_redirect and moved is not None:
            place = new_place
            moved(place)
        elif means is Meaning.NEVER:
            if refusal.code == TEXT_TOO_LONG:
                raise TooLongError(refusal.detail)
            raise RefusedError(refusal.detail, code=refusal.code, host=host)
        elif refusal.code == SESSION_EVICTED:
            raise EvictedError(refusal.detail, vnode, host)
        else:
            raise TransientError(refusal.detail, vnode, host)
    raise TransientError(why, vnode)


REQUEST_ID_BYTES = 16


@dataclass(frozen=True, slots=True)
class TokenChunk:
    """A chunk of tokens in a KV-cache session.

    Attributes:
        session: the session's id. Its last byte selects the replicas, unless their load does.
        position: the index of the chunk's first token in the sequence.
        last: return only the output for the last token.
        together: hosts may batch the chunk with other sessions' chunks, which can change the last
            bits of the result.
        choice: which logits to return.
        hidden: return the hidden states before the output projection.
        generation: a host that has the whole network may run the decode loop itself, and return the
            next tokens as int64 [1, tokens].
        segments, targets: it is a pack of several sequences; see `ForwardRequest`.
        background: it is bulk work, which neither preempts training nor holds up users' replies.
    """

    session: bytes
    position: int
    last: bool = False
    together: bool = False
    choice: TopLogits = ALL_LOGITS
    hidden: bool = False
    generation: vnode_pb2.Generation | None = None
    segments: tuple[vnode_pb2.Segment, ...] = ()
    targets: tuple[int, ...] = ()
    background: bool = False


_NO_SESSION = TokenChunk(b"", 0)  # complete samples, without a KV cache


class InferenceRouter:
    """Sends a client's inference requests (forward passes) to a network. Runs on an asyncio loop.

    Reuse one instance for all requests to a network, because it caches the VNodes' locations.

    Args:
        at: fixed places to use, by VNode. By default they are looked up in the DHT.
        slowdown: multiplies the time that hosts may take for a request.

    Attributes:
        routes: how many there were for the last request.
    """

    def __init__(
        self,
        session: Session,
        network: NetworkInfo,
        graph: CompiledGraph,
        at: Mapping[str, Place] | None = None,
        *,
        slowdown: int = 1,
    ) -> None:
        begin_tracing()
        self.graph, self.routes = graph, 1
        self._session = session
        self._network = network
        self._recipients = Recipients(session, network.manifest)
        self._lookup = RouteLookup(session, network, graph, self._recipients)
        self._local = LocalRoute(network, LocalRelease(session, network, graph))
        self._only = [] if at is None else [Route(0, dict(at), served=True)]
        self._after_step = 0
        self._outlet = graph.home(graph.output)
        self._chooser = LoadBalancer(os.urandom(1)[0])
        is_release = self._recipients.are_restricted and is_pinned(network)
        self._sessions = SessionRoutes(
            session, network.network_id, self._outlet, is_release=is_release
        )
        # By host, and whether they are for bulk work, behind which no reply may wait.
        self._long = WeakValueDictionary[tuple[str, bool], asyncio.Semaphore]()
        self._token_s = slowdown * OUTPUT_TIMEOUT_S
        self._slow_s = slowdown * output_timeout_s(graph)
        self._edges = tuple(
            (name, node, slot)
            for name in graph.inputs
            for node, slot in graph.consumers(name)
            if not graph.takes_target(node)
        )

    def for_prompts(self) -> InferenceRouter:
        """A router that raises ResourceError instead of going against the user's `PromptChoice`."""
        router = InferenceRouter(self._session, self._network, self.graph)
        community_id = self._recipients.community_id
        router._local.choice = PromptChoice(self._session.prompt_choices, community_id)
        if self._local.release.is_default:  # so that both know when the node drops the network
            router._local.release = self._local.release
        return router

    def local(self) -> InferenceRouter:
        """A router that asks only the user's own node, and otherwise raises ResourceError."""
        router = self.for_prompts()
        router._local.is_required = True
        return router

    def require_step(self, step: int) -> None:
        """Makes `step` the least `after_step` of all later requests."""
        self._after_step = step

    async def try_once(
        self, inputs: Mapping[str, Array], part: TokenChunk | None = None, *, after_step: int = 0
    ) -> Array:
        """Returns the network's output, batch first, using the weights after `after_step` or later.

        If all VNodes have several replicas, or peers serve the whole network, requests are spread
        over them. All chunks of a session take the same route. A community's release runs on the
        user's own node, if that has room; otherwise a new session goes to its least loaded host.

        Raises:
            TransientError: there was no output. The next attempt looks up the VNodes' hosts again.
            RefusedError: a host refused the inputs permanently.
            TooLongError: a host lacks the memory for the session.
            ResourceError: the inputs must stay on this machine, which cannot run the network.
            UsageError: the local node has stopped.
        """
        after_step = max(after_step, self._after_step)
        try:
            routes = self._only or await self._allowed_routes()
            self.routes = len(routes)
            if part is not None:
                return await self._send_chunk(inputs, part, routes, after_step)
            hosts = [route.host(self._outlet) for route in routes]
            chosen = self._chooser.choose(hosts)
            began_s, took_s = loop_time(), FAILURE_LATENCY_S
            try:
                route = routes[chosen].for_request(after_step)
                output = await self._send(inputs, _NO_SESSION, route, self._slow_s)
                took_s = min(loop_time() - began_s, FAILURE_LATENCY_S / 2)
                return output
            finally:
                self._chooser.ended(hosts[chosen], took_s)
        except (TransientError, MalformedError, NotFoundError, UnreachableError) as error:
            self._lookup.failed()
            self._local.release.failed()
            if isinstance(error, TransientError):
                raise
            raise TransientError(str(error)) from None

    async def _allowed_routes(self) -> list[Route]:
        """The routes on which every host may see the inputs; raises TransientError if none is."""
        if local := await self._local.route():
            return [local]
        if allowed := await self._lookup.allowed_routes():
            return allowed
        raise TransientError(f"a part of {self._network.name} cannot be asked: {NOT_ALLOWED}")

    async def _send_chunk(
        self, inputs: Mapping[str, Array], part: TokenChunk, routes: list[Route], after_step: int
    ) -> Array:
        route = (await self._sessions.choose(part.session, routes)).for_request(after_step)
        host, prefills_s = route.host(self._outlet), LONG_AT_ONCE * self._slow_s
        try:
            if next(iter(inputs.values())).shape[1] == 1 and not part.segments:
                # A decode step may be queued behind prefills, and a timeout would add another.
                # Keepalive notices a lost host, except in the middle of a pipeline.
                is_patient = any(key[0] == host for key in self._long) or not route.is_pipeline
                timeout_s = prefills_s if is_patient else self._token_s
                return await self._send(inputs, part, route, timeout_s)
            slots = self._long.setdefault((host, part.background), asyncio.Semaphore(LONG_AT_ONCE))
            async with slots:
                return await self._send(inputs, part, route, prefills_s)
        except (TransientError, MalformedError, TooLongError) as error:
            if not isinstance(error, EvictedError):  # as after any long pause in a chat
                self._sessions.failed(host)
            raise

    async def should_move(self, session: bytes) -> bool:
        """See `SessionBalancer.should_move`."""
        return await self._sessions.should_move(session)

    async def runs_locally(self) -> bool:
        """Whether the next request goes to the user's own node."""
        return bool(await self._local.places())

    async def who_answers(self) -> str:
        """See `LocalRoute.who_answers`."""
        return await self._local.who_answers(self._recipients)

    async def wait_to_retry(self, patience: RetryBudget, error: TransientError) -> None:
        """Waits before a retry.

        Raises:
            UnreachableError: the time limit is reached, or a host is gone and cannot be replaced.
        """
        if not (self._only or await self.runs_locally()):
            await self._recipients.check_any_is_up()
        if cause := await self._lookup.why_unrecoverable(error.host):
            raise UnreachableError(cause) from error
        try:
            await patience.wait(error)
        except UnreachableError as late:
            detail = ""
            with suppress(P2PNetError, TimeoutError):
                async with asyncio.timeout(ASK_ROUTE_S):
                    status = await self._session.status(self._network)
                detail = status.detail if status.state == WAITING else ""
            if detail:
                raise UnreachableError(f"{self._network.name}: {detail}") from late
            raise

    async def _send(
        self, inputs: Mapping[str, Array], part: TokenChunk, route: Route, output_s: float
    ) -> Array:
        graph, outlet, began_ns = self.graph, self._outlet, time.time_ns()
        request_id = os.urandom(REQUEST_ID_BYTES)
        sent = {name: encode(array) for name, array in inputs.items()}
        sent_bytes = sum(len(sent[name][1]) for name, _, _ in self._edges)
        output_s = hop_timeout_s(sent_bytes, output_s)
        answering = next(  # an input on the output's host, whose reply can carry the output
            (edge for edge in self._edges if route.host(graph.home(edge[1])) == route.host(outlet)),
            None,
        )

        async def feed(name: str, node: str, slot: int) -> Answer:
            head, payload = sent[name]
            answers = (name, node, slot) == answering
            request = vnode_pb2.ForwardRequest(
                network_id=self._network.network_id,
                request_id=request_id,
                vnode=node,
                source=name,
                slot=slot,
                tensor=head,
                session=part.session,
                position=part.position,
                collect=answers,
                replica=route.replica,
                after_step=route.after_step,
                last=part.last,
                together=part.together,
                top_k=part.choice.top_k,
                hidden=part.hidden,
                top_logprobs=part.choice.top_logprobs,
                next=part.choice.next,
                generation=None if answering is None else part.generation,
                segments=part.segments,
                targets=part.targets,
                background=part.background,
            )
            timeout_s = output_s if answers else hop_timeout_s(sent_bytes)
            return await self._reach(route, graph.home(node), request, payload, timeout_s)

        async def collect() -> Answer:
            request = vnode_pb2.CollectRequest(
                network_id=self._network.network_id,
                request_id=request_id,
                vnode=graph.output,
                replica=route.replica,
            )
            return await self._reach(route, outlet, request, None, output_s)

        asked = [feed(*edge) for edge in self._edges]
        if answering is None:
            asked.append(collect())
        answers = await all_of(asked)
        outputs = [answer for answer in answers if answer[0].HasField("tensor")]
        if not outputs:  # the output has moved to another host
            outputs = [await collect()]
        if Tracing.spans is not None:
            place = Tracing.spans.answer(self._network.network_id, request_id)
            if place is not None:
                place.ended("answer", began_ns, {"network": self._network.name})
        output = self._checked(outputs[0], inputs, part)
        report_progress()
        return output

    def _checked(self, answer: Answer, inputs: Mapping[str, Array], part: TokenChunk) -> Array:
        """Validates and decodes the output, which comes from an untrusted host."""
        reply, payload = answer
        name, array = next(iter(inputs.items()))
        spec = self.graph.tensor(self.graph.hidden if part.hidden else self.graph.output)
        shape = spec.shape
        if array.shape[1:] != self.graph.tensor(name).shape:  # a chunk of a sequence
            shape = (array.shape[1], *shape[1:])
        received = (tuple(reply.tensor.shape), dtype_name(reply.tensor))
        if part.generation is not None and received[1] == "int64":
            return _checked_tokens(answer, part.generation.tokens, shape[-1])
        shape, bytes_max = (len(array), *shape), len(array) * spec.size_bytes
        if part.targets:
            shape = (sum(target != IGNORED for target in part.targets), 2)
            bytes_max = 8 * len(part.targets)
        elif part.last:
            shape = (len(array), 1, *shape[2:])
        if received != (shape, spec.dtype):
            raise TransientError("a host sent something other than an output", self.graph.output)
        return decode(reply.tensor, payload, bytes_max=bytes_max)

    async def _reach(
        self,
        route: Route,
        vnode: str,
        request: vnode_pb2.ForwardRequest | vnode_pb2.CollectRequest,
        payload: Buffer | None,
        timeout_s: float,
    ) -> Answer:
        """Sends a request to a VNode's host. Follows redirects only on the primaries' route."""
        if vnode not in route.places:
            raise TransientError(f"the DHT has no host for {vnode}", vnode)

        def moved(place: Place) -> None:
            route.places[vnode] = place
            self._lookup.moved(vnode, place)

        return await send_to_vnode(
            self._session,
            self._recipients,
            vnode,
            route.places[vnode],
            request,
            payload,
            timeout_s=timeout_s,
            moved=None if route.replica or route.served else moved,
        )


def _checked_tokens(answer: Answer, count: int, vocabulary_size: int) -> Array:
    """Validates up to `count` token ids that a host has sampled; raises MalformedError."""
    tokens = decode(answer[0].tensor, answer[1], bytes_max=8 * count)
    if (
        tokens.shape != (1, tokens.size or 1)
        or not 0 <= tokens.min() <= tokens.max() < vocabulary_size
    ):
        raise MalformedError("a host sent something other than tokens")
    return tokens
