"""Sends and receives the messages of the all-reduce. This is the shell of `AllReduce`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any

import numpy as np

from p2pnet.base.driver import TaskSet
from p2pnet.graph.attestations import sum_name
from p2pnet.hops.tensors import Array, Buffer, pack, unpack
from p2pnet.v1 import vnode_pb2
from p2pnet.vnode.hosting.hosted_network import HostedNetwork
from p2pnet.vnode.hosting.loading import HostContext
from p2pnet.vnode.router import HopFailed, TermEnded
from p2pnet.vnode.training.all_reduce import AllReduce, Send
from p2pnet.vnode.training.attestations import DigestRecorder

Decision = Callable[[], tuple[int, tuple[float, ...]]]
OnGathered = Callable[[int, int, Mapping[str, Array]], None]
Trouble = Callable[[int, str, str, str], Coroutine[Any, Any, None]]
NUMBERS = np.dtype("<f4")  # the wire format


class AllReduceShell:
    """The all-reduce for one network's VNodes on this host. Runs on the gRPC thread.

    Args:
        decision: returns the last decided step and gradient norms, which every message carries.
        gathered: called with a step, the replica assignment's number, and the totals by VNode.
        trouble: called with the step, the VNode, the reason and the unreachable host.
        statements: records the sums' digests, if the network is verified.
    """

    def __init__(
        self,
        net: HostedNetwork,
        context: HostContext,
        decision: Decision,
        gathered: OnGathered,
        trouble: Trouble,
        statements: DigestRecorder | None,
    ) -> None:
        self._me = context.swarm.keypair.peer_id
        self.core = AllReduce(net.graph, self._me, net.assignment)
        self._net = net
        self._now = context.swarm.now
        self._router = context.router
        self._decision = decision
        self._gathered = gathered
        self._trouble = trouble
        self._statements = statements
        self._repeats = net.assignment.repeats
        # arrival of each host's last sum, by step
        self._arrived_at: dict[int, dict[str, float]] = {}
        self._tasks = TaskSet(f"gradients of network {net.graph.name}")

    @property
    def is_sending(self) -> bool:
        """Whether sums are in transit to other replicas."""
        return self._tasks.running > 0

    async def close(self) -> None:
        """Stops sending."""
        await self._tasks.close()

    def computed(
        self, repeats: int, step: int, vnode: str, sums: Mapping[tuple[int, int], Array]
    ) -> None:
        """See `AllReduce`. `repeats` is that of the assignment that the sums belong to."""
        if repeats != self._repeats:
            return
        self._arrived_at.setdefault(step, {})[self._me] = self._now()
        sends = self.core.computed(step, vnode, sums)
        # even without other replicas: later ones compare against it
        if self._statements is not None:
            for part, span, values in self.core.own(step, vnode):
                self._statements.made(self._repeats, step, sum_name(vnode, part, span), values)
        self._carry_out(sends)

    def late(self, step: int) -> dict[str, float]:
        """Returns, by host, how many seconds after ours its sums arrived; negative if before."""
        times = dict(self._arrived_at.get(step, {}))
        ours = times.pop(self._me, None)
        return {} if ours is None else {host: at - ours for host, at in times.items()}

    def arrived(
        self, request: vnode_pb2.FollowRequest, payload: Buffer | None, caller: str
    ) -> None:
        """Handles a sum from another replica. Raises MalformedError."""
        span = request.first_shard, request.end_shard
        if span != (0, self._net.graph.lanes):
            self._arrived_at.setdefault(request.id.step, {})[caller] = self._now()
        step, vnode, part = request.id.step, request.vnode, request.part
        begin, end = self.core.range(vnode, part)
        values = np.empty(0, NUMBERS)  # the VNode is not trained in this step
        if payload:
            codec = self.core.codec(vnode, part)
            values = unpack(payload, codec, NUMBERS, (end - begin) * NUMBERS.itemsize)
        if self._statements is not None:
            name = sum_name(vnode, part, span)
            self._statements.got(self._repeats, step, name, values)
        self._carry_out(self.core.arrived(step, vnode, part, span, values))

    def assignment_changed(self) -> None:
        """Handles a new replica assignment."""
        assignment = self._net.assignment
        if assignment.repeats == self._repeats:
            self._carry_out(self.core.assignment_changed(assignment))
            return
        self._repeats = assignment.repeats
        self.core.repeat(assignment)

    def applied(self, step: int) -> None:
        self.core.applied(step)
        self._arrived_at = {at: arrivals for at, arrivals in self._arrived_at.items() if at > step}

    def _carry_out(self, sends: Iterable[Send]) -> None:
        for send in sends:
            self._tasks.spawn(self._send(send))
        self._report_gathered()

    def _report_gathered(self) -> None:
        for step in self.core.gathered():
            self._gathered(step, self._net.assignment.number, self.core.totals(step))

    async def _send(self, send: Send) -> None:
        net, (decided, norms) = self._net, self._decision()
        request = vnode_pb2.FollowRequest(
            id=vnode_pb2.StepId(
                network_id=net.network_id, term=net.term, step=send.step, attempt=self._repeats
            ),
            vnode=send.vnode,
            decided_step=decided,
            norms=norms,
            first_shard=send.span[0],
            end_shard=send.span[1],
            part=send.part,
        )
        try:
            payload = pack(send.values.astype(NUMBERS, copy=False), send.codec)
            await self._router.send_to(send.to, self._net, request, payload)
        except TermEnded:
            return
        except HopFailed as error:
            if send.to not in self._net.assignment.gone:
                why = f"its replica cannot be reached: {error}"
                await self._trouble(send.step, send.vnode, why, error.host)
            return
        self.core.delivered(send)
        self._report_gathered()
