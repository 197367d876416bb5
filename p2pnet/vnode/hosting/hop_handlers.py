"""Handles hops from VNodes, feeders and inference clients: the hot path.

It uses only the gRPC thread and compute workers. Each request's term and lease are checked here,
and its sender is checked against the claim.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from p2pnet.base.driver import loop_time
from p2pnet.errors import RefusedError
from p2pnet.graph.compiled import is_whole
from p2pnet.graph.settings import FORWARD_ONLY, TARGET, TRAIN
from p2pnet.hops.frames import Request
from p2pnet.hops.hops_shell import ServedAnswer
from p2pnet.hops.refusals import BUSY, bad_request
from p2pnet.log.permissions import FEED
from p2pnet.net.rpc.methods import Caller
from p2pnet.records import access
from p2pnet.v1 import vnode_pb2
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.claims import leaving
from p2pnet.vnode.hosting.hosted_network import SERVED_TERM, HostedNetwork
from p2pnet.vnode.hosting.hosted_vnodes import Hosting
from p2pnet.vnode.inference.serving import Serving

if TYPE_CHECKING:
    from p2pnet.hops.tensors import Buffer
    from p2pnet.vnode.hosting.engine import Engine
    from p2pnet.vnode.hosting.loading import LoadedVNodes
    from p2pnet.vnode.training.step_shell import TrainingVNodes

GROUP_CHARS_MAX = 64

_StepPayload = vnode_pb2.TrainRequest | vnode_pb2.FollowRequest | vnode_pb2.SubgraphsRequest


@dataclass(eq=False)
class HopHandlers:
    """Handles the hops for all networks on this host. Runs on the gRPC thread.

    Args:
        me: this host's peer id, which its user's programs prove too.
        engine: returns the `Engine`, which is imported at first use.
    """

    me: str
    hosted: Hosting
    serving: Serving
    compute: ComputePool
    engine: Callable[[], Engine]

    def hop(
        self, request: Request, payload: memoryview | None, caller: Caller
    ) -> ServedAnswer | Coroutine[Any, Any, ServedAnswer]:
        """Handles a request from another VNode, a feeder or an inference client.

        Most training messages are handled synchronously: creating a task would cost more.
        """
        if isinstance(request, vnode_pb2.TrainRequest):
            with suppress(RefusedError):  # the slow path waits for queue space, or redirects
                hosted = self._find_for_training(request, caller)
                hosted.receive_now(request, payload)
                return vnode_pb2.HopReply(), None
        return self._hop(request, payload, caller)

    async def _hop(
        self, request: Request, payload: memoryview | None, caller: Caller
    ) -> ServedAnswer:
        """The slow path. This and the methods below refuse by raising RefusedError."""
        match request:
            case vnode_pb2.TrainRequest():
                async with self._redirecting(request.id.network_id, request.vnode):
                    hosted = self._find_for_training(request, caller)
                await hosted.receive(request, payload)
                return vnode_pb2.HopReply(), None
            case vnode_pb2.DecidedRequest():
                hosted = self.hosted.find_present(request.network_id, request.term)
                hosted.net.authorize(caller, FEED)
                hosted.decided(request.step, request.norms)
                return vnode_pb2.HopReply(), None
            case vnode_pb2.FollowRequest():
                hosted = self._find(request.id, request.vnode)
                hosted.net.check_sender(request.vnode, caller.peer_id)
                hosted.sum_received(request, payload, caller.peer_id)
                return vnode_pb2.HopReply(), None
            case vnode_pb2.SubgraphsRequest():
                await self._parts(request, payload, caller)
                return vnode_pb2.HopReply(), None
            case vnode_pb2.SubgraphRequest():
                return await self._part(request, payload, caller)
            case vnode_pb2.GradientRequest():
                from p2pnet.vnode.hosting.engine import answer_gradient

                async with self._redirecting(request.id.network_id, request.vnode):
                    hosted = self._find(request.id, request.vnode)
                hosted.net.authorize(caller, FEED)
                return await answer_gradient(hosted, request)
            case vnode_pb2.StatedRequest():
                return self._stated(request, caller.peer_id)
            case _:
                return await self._infer(request, payload, caller)

    def _find(self, step: vnode_pb2.StepId, vnode: str) -> TrainingVNodes:
        return self.hosted.find(step.network_id, step.term, vnode)

    @asynccontextmanager
    async def _redirecting(self, network_id: str, node: str) -> AsyncIterator[None]:
        """Adds the VNode's new host to a refusal, if that is known."""
        try:
            yield
        except RefusedError as error:
            await self.hosted.add_new_host(error, network_id, node)
            raise

    def bytes_max(self, request: Request) -> int | None:
        """The largest payload accepted with a request; None if its network is not hosted (yet)."""
        if isinstance(request, vnode_pb2.ForwardRequest) and request.term == SERVED_TERM:
            net = self.serving.graph_of(request.network_id)
        elif isinstance(request, vnode_pb2.ForwardRequest | vnode_pb2.SubgraphRequest):
            net = self.hosted.graph_of(request.network_id)
        elif isinstance(request, _StepPayload):
            net = self.hosted.graph_of(request.id.network_id)
        else:
            return 0
        if net is None:
            return None
        from p2pnet.vnode.hosting.engine import payload_bytes_max

        try:
            return payload_bytes_max(net.graph, request)
        except KeyError:
            return None

    def _find_for_training(self, request: vnode_pb2.TrainRequest, caller: Caller) -> TrainingVNodes:
        """Finds the VNodes for a training message, and checks its sender."""
        hosted = self._find(request.id, request.vnode)
        hosted.net.check_input(caller, FEED, request.source)
        return hosted

    async def _infer(
        self,
        request: vnode_pb2.ForwardRequest | vnode_pb2.CollectRequest,
        payload: Buffer | None,
        caller: Caller,
    ) -> ServedAnswer:
        if request.term == SERVED_TERM:
            if self.compute.paused and self.me not in caller.peer_ids:
                raise leaving()
            hosted = self._find_for_inference(request)
        else:
            async with self._redirecting(request.network_id, request.vnode):
                hosted = self._find_for_inference(request)
        # Whoever can choose a layer's input can compute its weights from the output.
        lists = hosted.net.permissions.access
        if lists.infer != access.ANYONE or lists.export != access.ANYONE:
            source = getattr(request, "source", TARGET)  # collecting an output needs permission too
            hosted.net.check_input(caller, access.INFER, source)
        inference, net, wait_s = self.engine().inference, hosted.net, caller.timeout_s
        net.inferring += 1
        try:
            if isinstance(request, vnode_pb2.CollectRequest):
                return await inference.collect(net, request.request_id, wait_s, caller.ip_group)
            request.ip_group = client_group(net, request, caller)
            await _await_step(hosted, request.after_step)
            return await inference.forward(net, hosted, request, payload, wait_s)
        finally:
            net.inferring -= 1
            net.used_at = loop_time()

    def _find_for_inference(
        self, request: vnode_pb2.ForwardRequest | vnode_pb2.CollectRequest
    ) -> LoadedVNodes:
        if request.term == SERVED_TERM:
            return self.serving.find(request.network_id, request.vnode)
        return self.hosted.find(request.network_id, request.term, request.vnode)

    async def _part(
        self, request: vnode_pb2.SubgraphRequest, payload: Buffer | None, caller: Caller
    ) -> ServedAnswer:
        from p2pnet.vnode.hosting.engine import answer_part

        node, here = request.part, self.hosted.graph_of(request.network_id)
        if here is not None:
            if request.part not in here.graph.parts:
                raise bad_request(f"{here.graph.name} has no part {request.part[:80]!r}")
            node = here.graph.parts[request.part].nodes[0]
        async with self._redirecting(request.network_id, node):
            hosted = self.hosted.find(request.network_id, request.term, node)
        hosted.net.authorize(caller, access.INFER)
        graph, part = hosted.net.graph, hosted.net.graph.parts.get(request.part)
        if graph.experts == FORWARD_ONLY and part is not None and not is_whole(graph, part):
            hosted.net.permissions.authorize(caller, access.EXPORT)  # as in `_infer`
        await _await_step(hosted, request.after_step)
        return await answer_part(self.compute, hosted, request, payload)

    async def _parts(
        self, request: vnode_pb2.SubgraphsRequest, payload: Buffer | None, caller: Caller
    ) -> None:
        from p2pnet.vnode.hosting.engine import parts_arrival

        hosted = self.hosted.find_present(request.id.network_id, request.id.term)
        hosted.net.authorize(caller, FEED)
        await hosted.receive_parts(parts_arrival(hosted, request, payload))

    def _stated(self, request: vnode_pb2.StatedRequest, caller: str) -> ServedAnswer:
        """Returns a tensor that this host computed, for another replica to verify."""
        from p2pnet.hops.tensors import encode

        hosted = self._find(request.id, request.vnode)
        hosted.net.check_sender(request.vnode, caller)
        head, payload = encode(hosted.stated(request.id.attempt, request.id.step, request.name))
        return vnode_pb2.HopReply(tensor=head), payload

    async def deliver_forward(
        self, request: vnode_pb2.ForwardRequest, payload: Buffer | None
    ) -> None:
        """Passes an inference request from one VNode on this host to another."""
        hosted = self._find_for_inference(request)
        self.engine().inference.take(hosted.net, hosted, request, payload)


def client_group(net: HostedNetwork, request: vnode_pb2.ForwardRequest, caller: Caller) -> str:
    """The IP group that a request is charged to. Only the network's hosts may name another's."""
    if request.ip_group and any(
        caller.peer_id in hosts for hosts in net.assignment.replicas.values()
    ):
        return request.ip_group[:GROUP_CHARS_MAX]
    return caller.ip_group


async def _await_step(hosted: LoadedVNodes, after_step: int) -> None:
    """Refuses a request until this host has applied `after_step`; the caller retries.

    This gives callers that train a network read-your-writes consistency.
    """
    if hosted.net.graph.experts == TRAIN and not await hosted.settled(after_step):
        raise RefusedError(
            f"{hosted.net.graph.name} has not applied step {after_step} here yet: try again",
            code=BUSY,
        )
