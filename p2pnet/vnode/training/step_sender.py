"""Sends a step's activations and gradients to the nodes that take them, here or on other hosts."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any

from p2pnet.errors import RefusedError
from p2pnet.graph.packed import training_graph
from p2pnet.graph.stages import InputEdge, OutputEdge, Stage
from p2pnet.hops.spans import Fields, SpanContext, Tracing, named
from p2pnet.hops.tensors import codec_of
from p2pnet.vnode.hosting.hosted_network import HostedNetwork
from p2pnet.vnode.hosting.loading import HostContext
from p2pnet.vnode.router import HopFailed, TermEnded
from p2pnet.vnode.training import step_events as m


@dataclass(eq=False)
class StepSender:
    """Sends the outgoing tensors of one network's steps on this host. Runs on the gRPC thread.

    Args:
        here: the VNodes on this host.
        in_shards: whether steps are data-parallel, so that the replica assignment names receivers.
        deliver: passes events to the local VNodes; raises RefusedError.
        on_failed: called with the step, the sending VNode, the reason, the unreachable host, and
            whether a retry would fail in the same way.
    """

    net: HostedNetwork
    here: Collection[str]
    context: HostContext
    _: KW_ONLY
    in_shards: bool
    deliver: Callable[[Sequence[m.Arrival]], Awaitable[None]]
    on_failed: Callable[[int, str, str, str, bool], Coroutine[Any, Any, None]]

    def __post_init__(self) -> None:
        self._me = self.context.swarm.keypair.peer_id
        self._router = self.context.router

    async def activations(self, edges: Sequence[OutputEdge], effect: m.SendActivations) -> bool:
        """Sends a stage's outputs, each at most once per host. Returns whether all arrived."""
        place = self._place(effect)
        together: dict[tuple[str, str], list[m.Arrival]] = {}  # by tensor and host, or receiver
        for edge, output in zip(edges, effect.tensors, strict=True):
            event = m.arrival_of(self.net.term, edge, effect, output)
            host = self._host_of(event) or edge.consumer
            together.setdefault((edge.node, host), []).append(event)
        hops = [self._hop(events, node, place) for (node, _), events in together.items()]
        return await self._all(hops)

    async def gradients(self, edges: Sequence[InputEdge], effect: m.Send) -> None:
        """Sends the gradients of a stage's inputs. None is summed into a later consumer's."""
        place = self._place(effect)
        events = [
            m.arrival_of(self.net.term, edge, effect, gradient)
            for edge, gradient in zip(edges, effect.tensors, strict=True)
        ]
        summed: dict[str, list[m.Arrival]] = {}  # by the node that gets them
        for event in events:
            if event.payload is None:
                summed.setdefault(event.node, []).append(event)
        sent = (event for event in reversed(events) if event.payload is not None)
        await self._all([self._hop([e, *summed.pop(e.node, ())], e.node, place) for e in sent])

    async def _all(self, hops: Sequence[Coroutine[Any, Any, bool]]) -> bool:
        if len(hops) == 1:  # the usual case, without another task
            return await hops[0]
        return all(await asyncio.gather(*hops))

    def _host_of(self, event: m.Arrival) -> str:
        """The host that takes a tensor; "" if it must be looked up."""
        net, home = self.net, self.net.graph.home(event.node)
        if self.in_shards:
            return net.assignment.host(home, net.shard(event.micro_batch, event.micro_batches))
        return self._me if home in self.here else net.locations.get(home, "")

    async def _hop(self, events: Sequence[m.Arrival], ref: str, place: SpanContext | None) -> bool:
        """Sends a tensor to nodes on one host, maybe this one; returns whether it arrived.

        `ref` is the node whose output, or output's gradient, it is.
        """
        event, net, router = events[0], self.net, self._router
        to, host = event.node, self._host_of(event)
        sender = net.graph.home(event.sender)
        if host == self._me:
            try:
                await self.deliver(events)
            except RefusedError as refused:
                await self.on_failed(event.step, sender, f"{to}: {refused}", "", False)
                return False
            return True
        began_ns, request = time.time_ns(), m.request_of(net.network_id, events)
        codec = codec_of(training_graph(net.graph).codec_of(ref))
        try:
            head, payload = await router.encode(net, to, event.payload, codec, host)
            request.tensor.CopyFrom(head)
            if self.in_shards and host:
                await router.send_to(host, net, request, payload)
            else:
                await router.send(net, request, payload, lambda: self.deliver(events))
        except TermEnded:
            return False
        except HopFailed as error:
            # Ignore a failed host: its shard has restarted elsewhere.
            if not (error.host and error.host in net.assignment.gone):
                why = f"{to}: {error}"
                await self.on_failed(event.step, sender, why, error.host, error.repeatable)
            return False
        if place is not None:
            hop = place.below(to, ref, event.slot)
            hop.ended(f"hop to {to}", began_ns, {"bytes": len(payload)}, peer=self._me)
        return True

    # Traces

    def computed(
        self,
        effect: m.RunForward | m.RunBackward | m.RunApply,
        stages: Sequence[Stage],
        began_ns: int,
        problem: str,
    ) -> None:
        """Records a span for a computation, if the step is traced."""
        if (place := self._place(effect)) is None:
            return
        name, vnodes = "update", self.here
        if not isinstance(effect, m.RunApply):
            name = "forward" if isinstance(effect, m.RunForward) else "backward"
            vnodes = stages[effect.stage].nodes
        net = self.net
        fields: Fields = {"network": net.graph.name, "step": effect.step, "epoch": net.term}
        place.ended(named(name, tuple(vnodes)), began_ns, fields, peer=self._me, failed=problem)

    def _place(
        self, effect: m.RunForward | m.RunBackward | m.RunApply | m.Send
    ) -> SpanContext | None:
        """Returns a computation's position in its step's trace, or None if it is not traced."""
        if Tracing.spans is None:
            return None
        if (step := Tracing.spans.step(self.net.network_id, effect.step)) is None:
            return None
        here = (self._me, self.net.term)
        if isinstance(effect, m.RunApply):
            return step.below("update", *here)
        back = isinstance(effect, m.RunBackward | m.SendGradients)
        which = (effect.stage, effect.micro_batch, effect.attempt)
        return step.below("backward" if back else "forward", *here, *which)
