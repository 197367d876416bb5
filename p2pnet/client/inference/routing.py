"""Sends inference requests to a network's hosts, and follows VNodes that have moved.

A host that no longer has a VNode names the new host and its epoch, and the request goes there. For
other failures the caller retries.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from p2pnet.base.driver import loop_time
from p2pnet.base.keys import short
from p2pnet.base.tasks import all_of
from p2pnet.base.waits import waiting
from p2pnet.client.connection import Patience
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import MalformedError, NotFoundError, P2PNetError, RefusedError, UnreachableError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.draft import TRAIN
from p2pnet.hops.otlp import begin_tracing
from p2pnet.hops.refusals import Meaning, meaning
from p2pnet.hops.spans import Tracing
from p2pnet.hops.tensors import Array, Buffer, decode, dtype_name, encode
from p2pnet.v1 import gossip_pb2, vnode_pb2
from p2pnet.vnode.hosting.hosted_network import SERVED_TERM
from p2pnet.vnode.inference.top_logits import ALL_LOGITS, TopLogits

REDIRECTS_MAX = 4
BUSY_PAUSE_S = 0.05
OUTPUT_TIMEOUT_S = 15.0  # or what a slow machine needs, if that is more
LONG_AT_ONCE = 2  # parts of texts: the hosts compute one after another anyway
GONE = ("failed", "left")  # states of members
WAITING = "waiting"  # a network's state while it cannot be placed
STATUS_S = 5.0
STANDBY = "standby"  # the role of a standby in a row of `whereis`

Place = tuple[str, int]  # a host's peer id, and the epoch under which it has the VNode
Answer = tuple[vnode_pb2.HopReply, memoryview | None]
Request = (
    vnode_pb2.ForwardRequest
    | vnode_pb2.CollectRequest
    | vnode_pb2.PartRequest
    | vnode_pb2.GradientRequest
)


class NotReached(Exception):
    """A request failed, but a retry may succeed. `vnode` and `host` say where, if known."""

    def __init__(self, reason: str, vnode: str = "", host: str = "") -> None:
        super().__init__(reason)
        self.vnode = vnode
        self.host = host


async def send_to_vnode(
    session: Session,
    vnode: str,
    place: Place,
    request: Request,
    payload: Buffer | None,
    *,
    timeout_s: float,
    moved: Callable[[Place], None] | None,
) -> Answer:
    """Sends a request to a VNode's host; sets its epoch to that of each host that is tried.

    Args:
        moved: called with the VNode's new place; None: do not follow it to another host.

    Raises:
        NotReached: it failed; a retry may succeed.
        RefusedError: a host refused it for good.
        UsageError: the local node has stopped.
    """
    why = f"{vnode} has moved {REDIRECTS_MAX} times during the request"
    for _ in range(REDIRECTS_MAX):
        host, term = place
        if isinstance(request, vnode_pb2.GradientRequest):
            request.id.epoch = term
        else:
            request.epoch = term
        try:
            with waiting(f"peer {short(host)} to compute an answer"):
                answer = await session.hop(host, request, payload, timeout_s=timeout_s)
        except UnreachableError as error:
            raise NotReached(str(error), vnode, host) from None
        if not answer[0].HasField("refusal"):
            return answer
        refusal = answer[0].refusal
        there = (refusal.host or host, refusal.epoch)
        means = meaning(refusal.code)
        is_news = means is Meaning.ELSEWHERE and refusal.epoch >= term and there != place
        if means is Meaning.AGAIN:
            why = refusal.detail
            await asyncio.sleep(BUSY_PAUSE_S)
        elif is_news and moved is not None:
            place = there
            moved(place)
        elif means is Meaning.NEVER:
            raise RefusedError(refusal.detail, code=refusal.code, host=host)
        else:
            raise NotReached(refusal.detail, vnode, host)
    raise NotReached(why, vnode)


HOP_TIMEOUT_S = 5.0
REQUEST_ID_BYTES = 16
LOOK_AGAIN_S = 1.0  # for peers that have begun to serve the network
FAILED_S = 10.0
_FORGETS = 0.95  # a route's time counts so much less after each request elsewhere
_ROUTES_MAX = 256


@dataclass(frozen=True, slots=True)
class Part:
    """A part of a session, which begins at `position` in the sequence.

    The last byte of `session` decides which replicas it uses. `last`: only the output for the last
    token is wanted. `together`: hosts may compute it with others' parts, which can change the last
    bits. `choice`: which of the output's values are wanted. `hidden`: not the output is wanted, but
    what it is a projection of. `writing`: a host with the whole network may answer with the tokens
    that follow, int64 [1, tokens], instead.
    """

    session: bytes
    position: int
    last: bool = False
    together: bool = False
    choice: TopLogits = ALL_LOGITS
    hidden: bool = False
    writing: vnode_pb2.Writing | None = None


_WHOLE = Part(b"", 0)  # whole samples, without a session


@dataclass(frozen=True, slots=True)
class _Route:
    """The route of a request: through the VNodes (`replica` 0), their r-th standbys, or one peer.

    `served`: that peer serves the whole network.
    """

    replica: int
    places: dict[str, Place]  # by VNode
    served: bool = False
    after_step: int = 0

    def host(self, vnode: str) -> str:
        return self.places.get(vnode, ("", 0))[0]


class RouteChooser:
    """Spreads requests over routes: each goes where it will probably be answered first. Pure.

    A route that is slow, or has failed, is tried again later.
    """

    def __init__(self, turn: int) -> None:
        self._turn = turn  # rotates through routes that are alike
        self._took_s: dict[str, float] = {}  # by route: an answer, lately, if asked for no other
        self._asked: dict[str, int] = {}  # by route: requests without an answer yet

    def choose(self, routes: Sequence[str]) -> int:
        """The index of the route for the next request, which `ended` must follow."""
        self._turn += 1
        order = [(self._turn + number) % len(routes) for number in range(len(routes))]
        quickest = min((self._took_s[it] for it in routes if it in self._took_s), default=0.0)
        chosen = min(order, key=lambda number: self._wait(routes[number], quickest))
        for route in routes:
            if route != routes[chosen] and route in self._took_s:
                self._took_s[route] *= _FORGETS
        self._asked[routes[chosen]] = self._asked.get(routes[chosen], 0) + 1
        return chosen

    def ended(self, route: str, took_s: float) -> None:
        """A request ended; a failure took FAILED_S."""
        if took_s < FAILED_S:
            took_s /= self._asked[route]  # they wait for each other
        self._asked[route] -= 1
        if not self._asked[route]:
            del self._asked[route]
        before = self._took_s.pop(route, took_s)
        self._took_s[route] = took_s if took_s >= FAILED_S else (before + took_s) / 2
        while len(self._took_s) > _ROUTES_MAX:
            del self._took_s[next(iter(self._took_s))]

    def _wait(self, route: str, unknown_s: float) -> tuple[float, int]:
        asked = self._asked.get(route, 0)
        return self._took_s.get(route, unknown_s) * (asked + 1), asked


class Passes:
    """A client's inference requests to a network. Lives on an asyncio loop.

    Reuse it for all requests to a network: it caches where VNodes live.

    Args:
        at: the only places to ask, by VNode; by default those that the DHT names.
    """

    def __init__(
        self,
        session: Session,
        network: NetworkInfo,
        graph: CompiledGraph,
        at: Mapping[str, Place] | None = None,
    ) -> None:
        begin_tracing()
        self.graph = graph
        self._session = session
        self._network = network
        self._only = [] if at is None else [_Route(0, dict(at), served=True)]
        self._routes: list[_Route] = []  # empty: look them up
        self._moved: dict[str, Place] = {}  # from hosts, which may know newer places than the DHT
        self._served: list[_Route] = []  # by peers that serve the whole network
        self._looked_at = -math.inf  # for these
        self._chooser = RouteChooser(os.urandom(1)[0])
        self._long = asyncio.Semaphore(LONG_AT_ONCE)
        self._slow_s = max(OUTPUT_TIMEOUT_S, graph.slow_step_s)
        self._edges = tuple(
            (name, node, slot)
            for name in graph.inputs
            for node, slot in graph.consumers(name)
            if not graph.takes_target(node)
        )

    async def try_once(
        self, inputs: Mapping[str, Array], part: Part | None = None, *, after_step: int = 0
    ) -> Array:
        """The network's output, samples first, with the weights after `after_step` or later.

        If all VNodes have standbys, or peers serve the whole network, requests are spread over
        them; parts of a session use the same ones.

        Raises:
            NotReached: no output; the next try looks up the VNodes' hosts again.
            RefusedError: a host refused the inputs for good.
            UsageError: the local node has stopped.
        """
        try:
            routes = self._only or [*await self._located(), *await self._found_serving()]
            if part is not None:
                route = _for_request(routes[part.session[-1] % len(routes)], after_step)
                if next(iter(inputs.values())).shape[1] == 1:
                    return await self._send(inputs, part, route, OUTPUT_TIMEOUT_S)
                async with self._long:
                    return await self._send(inputs, part, route, LONG_AT_ONCE * self._slow_s)
            hosts = [route.host(self.graph.home(self.graph.output)) for route in routes]
            chosen = self._chooser.choose(hosts)
            began_s, took_s = loop_time(), FAILED_S
            try:
                route = _for_request(routes[chosen], after_step)
                output = await self._send(inputs, _WHOLE, route, self._slow_s)
                took_s = min(loop_time() - began_s, FAILED_S / 2)
                return output
            finally:
                self._chooser.ended(hosts[chosen], took_s)
        except (NotReached, MalformedError, NotFoundError, UnreachableError) as error:
            self._routes, self._looked_at = [], -math.inf
            if isinstance(error, NotReached):
                raise
            raise NotReached(str(error)) from None

    async def wait_to_retry(self, patience: Patience, error: NotReached) -> None:
        """Waits before a request is tried again.

        Raises:
            UnreachableError: the limit is reached, or a host is gone and nobody can take over.
        """
        if cause := await self._why_lost(error.host):
            raise UnreachableError(cause) from error
        try:
            await patience.wait(error)
        except UnreachableError as late:
            detail = ""
            with suppress(P2PNetError, TimeoutError):
                async with asyncio.timeout(STATUS_S):
                    status = await self._session.status(self._network)
                detail = status.detail if status.state == WAITING else ""
            if detail:
                raise UnreachableError(f"{self._network.name}: {detail}") from late
            raise

    async def _why_lost(self, host: str) -> str:
        """Why nobody can take over from a host, as a sentence; "": it is there, or somebody can."""
        network = self._network
        try:
            network = await self._session.look_up(network.network_id) or network
            members = await self._session.members()
        except P2PNetError:
            return ""
        there = {
            gossip_pb2.Advert.FromString(member.advert.payload).peer_id
            for member in members
            if member.state not in GONE
        }
        away = [short(holder) for holder in network.log_replicas if holder not in there]
        if host in there or network.state_url or 2 * len(away) < max(1, len(network.log_replicas)):
            return ""
        return (
            f"a machine with a part of {network.name} is gone, and nobody can take it over without "
            f"{' and '.join(away)}, where the network's log is: start `p2pnet join` there again. "
            "Of three machines or more, any one may go"
        )

    async def _located(self) -> list[_Route]:
        if self._routes:
            return self._routes
        rows = await self._session.where_is(self._network)
        places: dict[str, Place] = {}
        standbys: dict[str, list[Place]] = {}
        for row in rows:
            if row.role == STANDBY:
                standbys.setdefault(row.vnode, []).append((row.peer_id, row.epoch))
            else:
                places[row.vnode] = (row.peer_id, row.epoch)
        for vnode, told in self._moved.items():
            if vnode not in places or places[vnode][1] < told[1]:
                places[vnode] = told
        self._moved = {}  # used only once: a host may have been wrong
        others = min((len(standbys.get(vnode, ())) for vnode in places), default=0)
        self._routes = [_Route(0, places)]
        if self.graph.experts == TRAIN:
            return self._routes  # the others apply steps later
        for r in range(others):
            self._routes.append(_Route(r + 1, {vnode: standbys[vnode][r] for vnode in places}))
        return self._routes

    async def _found_serving(self) -> list[_Route]:
        if self.graph.experts != TRAIN and loop_time() >= self._looked_at + LOOK_AGAIN_S:
            self._looked_at = loop_time()
            self._served = [
                _Route(0, dict.fromkeys(self.graph.vnodes(), (peer, SERVED_TERM)), served=True)
                for peer in await self._session.who_serves(self._network)
            ]
        return self._served

    async def _send(
        self, inputs: Mapping[str, Array], part: Part, route: _Route, output_s: float
    ) -> Array:
        graph, began_ns = self.graph, time.time_ns()
        request_id = os.urandom(REQUEST_ID_BYTES)
        sent = {name: encode(array) for name, array in inputs.items()}
        outlet = graph.home(graph.output)
        answering = next(  # an input on the host of the output: its reply can have the output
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
                best=part.choice.best,
                hidden=part.hidden,
                likeliest=part.choice.likeliest,
                next=part.choice.next,
                writing=None if answering is None else part.writing,
            )
            timeout_s = output_s if answers else HOP_TIMEOUT_S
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
        return self._checked(outputs[0], inputs, part)

    def _checked(self, answer: Answer, inputs: Mapping[str, Array], part: Part) -> Array:
        """Checks and decodes the output: a host may answer anything."""
        reply, payload = answer
        name, array = next(iter(inputs.items()))
        spec = self.graph.tensor(self.graph.hidden if part.hidden else self.graph.output)
        shape = spec.shape
        if array.shape[1:] != self.graph.tensor(name).shape:  # a part of a sequence
            shape = (array.shape[1], *shape[1:])
        said = (tuple(reply.tensor.shape), dtype_name(reply.tensor))
        if part.writing is not None and said[1] == "int64":
            return _checked_tokens(answer, part.writing.tokens, shape[-1])
        if part.last and said[0][1:2] == (1,):  # older hosts send all
            shape = (1, *shape[1:])
        if said != ((len(array), *shape), spec.dtype):
            raise NotReached("a host sent something other than an output", self.graph.output)
        return decode(reply.tensor, payload, bytes_max=len(array) * spec.size_bytes)

    async def _reach(
        self,
        route: _Route,
        vnode: str,
        request: vnode_pb2.ForwardRequest | vnode_pb2.CollectRequest,
        payload: Buffer | None,
        timeout_s: float,
    ) -> Answer:
        """Sends a request to a VNode's host; follows the VNode unless another copy is asked."""
        if vnode not in route.places:
            raise NotReached(f"the DHT does not say where {vnode} lives", vnode)

        def moved(place: Place) -> None:
            route.places[vnode] = self._moved[vnode] = place

        return await send_to_vnode(
            self._session,
            vnode,
            route.places[vnode],
            request,
            payload,
            timeout_s=timeout_s,
            moved=None if route.replica or route.served else moved,
        )


def _checked_tokens(answer: Answer, count: int, words: int) -> Array:
    """Up to `count` tokens that a host has chosen among so many; raises MalformedError."""
    tokens = decode(answer[0].tensor, answer[1], bytes_max=8 * count)
    if tokens.shape != (1, tokens.size or 1) or not 0 <= tokens.min() <= tokens.max() < words:
        raise MalformedError("a host sent something other than tokens")
    return tokens


def _for_request(route: _Route, after_step: int) -> _Route:
    """A route for one request, which may learn that VNodes have moved."""
    return replace(route, places=dict(route.places), after_step=after_step)
