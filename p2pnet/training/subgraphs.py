"""Calls subgraphs of a network, and fetches the input gradients of training steps.

A subgraph is a node or a group of nodes
(`p2pnet.graph.compiled`). Redirects to a new host are followed. After any other failure, the caller
retries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from p2pnet.client.inference.own_node import STANDBY, Place
from p2pnet.client.inference.recipients import Recipients
from p2pnet.client.inference.routing import Answer, TransientError, output_timeout_s, send_to_vnode
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import MalformedError, NotFoundError, UnreachableError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array, decode_all, dtype_name, encode_all
from p2pnet.hops.timings import hop_timeout_s
from p2pnet.training.batches import fitted_all, part_named
from p2pnet.v1 import vnode_pb2


class SubgraphCalls:
    """Sends a client's calls to a network's subgraphs. Runs on an asyncio loop.

    Reuse one instance for all calls to a network, because it caches the VNodes' locations.
    """

    def __init__(self, session: Session, network: NetworkInfo, graph: CompiledGraph) -> None:
        self._session = session
        self._network = network
        self._graph = graph
        self._recipients = Recipients(session, network.manifest)
        self._places: dict[str, Place] = {}  # by VNode
        self._unreached: dict[str, str] = {}  # by VNode: the host that last failed to answer

    async def forward(
        self, part: str, inputs: Sequence[Array], *, after_step: int = 0
    ) -> list[Array]:
        """Returns a subgraph's outputs, batch first, using the weights after `after_step` or later.

        Raises:
            TransientError: there was no answer. The next attempt looks up the host again.
            RefusedError: the owner does not allow the call, or the inputs are invalid.
            UsageError: a shape or dtype is wrong, the subgraph is unknown, or the local node has
                stopped.
        """
        outputs = part_named(self._graph, part).outputs
        return await self._call_part(part, False, inputs, outputs, after_step)

    async def backward(
        self, part: str, inputs: Sequence[Array], gradients: Sequence[Array]
    ) -> list[Array | None]:
        """Backpropagates output gradients to a subgraph's inputs; integer inputs get None.

        The weights do not change. Raises the same errors as `forward`.
        """
        wanted = self._float_inputs(part)
        found = await self._call_part(part, True, (*inputs, *gradients), wanted)
        return self._by_input(part, found)

    async def part_gradients(self, step: int, part: str, samples: int) -> list[Array | None]:
        """Returns a subgraph's input gradients from a step that trained only subgraphs.

        Waits and raises like `input_gradients`.
        """
        wanted = self._float_inputs(part)
        if not wanted:
            return self._by_input(part, [])
        home = self._graph.home(self._graph.parts[part].nodes[0])
        request = vnode_pb2.GradientRequest(
            id=vnode_pb2.StepId(network_id=self._network.network_id, step=step),
            vnode=home,
            part=part,
        )
        return self._by_input(part, await self._ask(home, request, None, wanted, samples))

    def _float_inputs(self, part: str) -> list[str]:
        refs = part_named(self._graph, part).inputs
        return [ref for ref in refs if self._graph.tensor(ref).dtype.startswith("float")]

    def _by_input(self, part: str, found: Sequence[Array]) -> list[Array | None]:
        """Arranges gradients in the order of the inputs, with None for integer inputs."""
        gradients = dict(zip(self._float_inputs(part), found, strict=True))
        return [gradients.get(ref) for ref in self._graph.parts[part].inputs]

    async def input_gradients(self, step: int, samples: int) -> dict[str, Array]:
        """Returns the gradients of the network's float inputs in a step, by input name.

        This needs `experts: train`. It waits for a step that is in progress. Hosts keep gradients
        only for the most recent steps. Raises the same errors as `forward`.
        """
        graph = self._graph
        names = [name for name, spec in graph.inputs.items() if spec.dtype.startswith("float")]
        found = await asyncio.gather(*(self._input_gradient(step, name, samples) for name in names))
        return dict(zip(names, found, strict=True))

    async def _input_gradient(self, step: int, name: str, samples: int) -> Array:
        graph = self._graph
        homes = [
            graph.home(node)
            for node, slot in graph.consumers(name)
            if graph.gradient_flows(node, slot)
        ]
        try:
            places = [await self._place(home) for home in homes]
            if len({term for _, term in places}) > 1:
                raise TransientError(f"VNodes that take {name} are being moved")
            # A host answers for all of its VNodes, so each host is asked once. All places must be
            # from the same term; otherwise a consumer's gradient could be missed or counted twice.
            hosts = {host: home for home, (host, _) in zip(homes, places, strict=True)}
            asked = (self._gradient_at(home, name, step, samples) for home in hosts.values())
            parts = await asyncio.gather(*asked)
        except TransientError:
            for home in homes:
                self._places.pop(home, None)
            raise
        total = parts[-1]
        for part in reversed(parts[:-1]):
            total = total + part
        return total

    async def _gradient_at(self, vnode: str, name: str, step: int, samples: int) -> Array:
        """Returns a network input's gradient, summed over its consumers on `vnode`'s host."""
        request = vnode_pb2.GradientRequest(
            id=vnode_pb2.StepId(network_id=self._network.network_id, step=step),
            vnode=vnode,
            input=name,
        )
        (found,) = await self._ask(vnode, request, None, (name,), samples)
        return found

    async def _call_part(
        self,
        name: str,
        backward: bool,
        tensors: Sequence[Array],
        wanted: Sequence[str],
        after_step: int = 0,
    ) -> list[Array]:
        part = self._graph.parts[name]
        arrays = fitted_all(self._graph, part.taken(backward=backward), tensors)
        heads, payload = encode_all(arrays)
        request = vnode_pb2.SubgraphRequest(
            network_id=self._network.network_id,
            part=name,
            backward=backward,
            tensors=heads,
            after_step=after_step,
        )
        home = self._graph.home(part.nodes[0])
        return await self._ask(home, request, memoryview(payload), wanted, len(arrays[0]))

    async def _ask(
        self,
        vnode: str,
        request: vnode_pb2.SubgraphRequest | vnode_pb2.GradientRequest,
        payload: memoryview | None,
        wanted: Sequence[str],
        samples: int,
    ) -> list[Array]:
        """Sends a request to a VNode's host, then validates and decodes the reply."""
        reply, data = await self._send(vnode, request, payload)
        heads = [reply.tensor] if reply.HasField("tensor") else reply.tensors
        received = [(tuple(head.shape), dtype_name(head)) for head in heads]
        specs = map(self._graph.tensor, wanted)
        if received != [((samples, *spec.shape), spec.dtype) for spec in specs]:
            shapes = (
                ", ".join(f"{dtype}{list(shape[:16])}" for shape, dtype in received) or "nothing"
            )
            what = f"{shapes} instead of {', '.join(wanted)}"
            raise TransientError(f"a host sent an invalid answer: {what}", vnode)
        try:
            return decode_all(heads, data)
        except MalformedError as error:
            raise TransientError(f"a host sent an invalid answer: {error}", vnode) from None

    async def _place(self, vnode: str) -> Place:
        if vnode not in self._places:
            try:
                rows = await self._session.where_is(self._network, (vnode,))
            except (NotFoundError, UnreachableError) as error:
                raise TransientError(str(error), vnode) from None
            # When a host dies, a replica takes over at once, but the DHT lists the old primary for
            # a while.
            failed = self._unreached.pop(vnode, None)
            able = [row for row in rows if row.vnode == vnode and (failed or row.role != STANDBY)]
            if able:
                row = min(able, key=lambda row: (row.peer_id == failed, row.role == STANDBY))
                self._places[vnode] = (row.peer_id, row.term)
        if vnode not in self._places:
            raise TransientError(f"the DHT has no host for {vnode}", vnode)
        return self._places[vnode]

    async def _send(
        self,
        vnode: str,
        request: vnode_pb2.SubgraphRequest | vnode_pb2.GradientRequest,
        payload: memoryview | None,
    ) -> Answer:
        place = await self._place(vnode)

        def moved(new_place: Place) -> None:
            self._places[vnode] = new_place

        # Only the host that computed a step has its gradients.
        follow = moved if isinstance(request, vnode_pb2.SubgraphRequest) else None
        timeout_s = hop_timeout_s(len(payload or b""), output_timeout_s(self._graph))
        try:
            return await send_to_vnode(
                self._session,
                self._recipients,
                vnode,
                place,
                request,
                payload,
                timeout_s=timeout_s,
                moved=follow,
            )
        except MalformedError as error:
            raise TransientError(str(error), vnode, place[0]) from None
        except TransientError:
            self._places.pop(vnode, None)
            self._unreached[vnode] = place[0]
            raise
