"""Starts hosted VNodes, and serves calls to a network's parts (named subgraphs).

This module needs numpy, so a host imports it only with its first VNode.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from p2pnet.errors import RefusedError
from p2pnet.graph.compiled import CompiledGraph, Subgraph, allows
from p2pnet.graph.packed import training_graph
from p2pnet.graph.settings import FORWARD_ONLY, GRADIENTS, TRAIN
from p2pnet.hops.frames import Request
from p2pnet.hops.refusals import NOT_GRANTED, bad_request
from p2pnet.hops.tensors import RAW, Buffer, decode_all, encode, encode_all, packed_bytes
from p2pnet.v1 import common_pb2, vnode_pb2
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.hosted_network import HostedNetwork, StateOf
from p2pnet.vnode.hosting.loading import HostContext, LoadedVNodes
from p2pnet.vnode.inference.inference_shell import Deliver, Inference
from p2pnet.vnode.training.step_events import PartsArrived, bytes_max, check_tensor_fits, tensor_ref
from p2pnet.vnode.training.step_shell import TrainingVNodes

# Calls to parts, from outside the network
#
# A `SubgraphRequest` computes outputs or input gradients, without state or weight updates. A
# `SubgraphsRequest` trains subgraphs in a step during which all other VNodes are idle.


async def answer_part(
    compute: ComputePool,
    hosted: LoadedVNodes,
    request: vnode_pb2.SubgraphRequest,
    payload: Buffer | None,
) -> tuple[vnode_pb2.HopReply, Buffer | None]:
    """Runs a part; returns its outputs or gradients.

    Raises:
        RefusedError: the spec does not allow this use of the part.
        MalformedError: the tensors are invalid, or the part does not support them.
    """
    graph = hosted.net.graph
    part = graph.parts[request.part]
    use = GRADIENTS if request.backward else FORWARD_ONLY
    _check_part(graph, part, use, request.tensors)
    tensors = decode_all(request.tensors, payload)
    runner = await hosted.ready()
    compute.refuse_if_paused()
    inputs, gradients = tensors[: len(part.inputs)], tensors[len(part.inputs) :]
    if request.backward:
        found = await compute.run(partial(runner.do_part_backward, part, inputs, gradients))
    else:
        found = await compute.run(runner.do_part, part, inputs)
    heads, whole = encode_all(found)
    return vnode_pb2.HopReply(tensors=heads), whole


def parts_arrival(
    hosted: TrainingVNodes, request: vnode_pb2.SubgraphsRequest, payload: Buffer | None
) -> PartsArrived:
    """Decodes a training step of parts for these VNodes.

    Raises:
        RefusedError: the spec does not allow training parts, or they are not hosted here.
        MalformedError: the tensors are invalid.
    """
    graph = hosted.net.graph
    _check_granted(graph, TRAIN)
    for batch in request.parts:
        part = graph.parts.get(batch.part)
        if part is None or graph.home(part.nodes[0]) not in hosted.vnodes:
            raise bad_request(f"{graph.name} has no part {batch.part[:80]!r} here")
        _check_part(graph, part, TRAIN, batch.tensors)
    if len({batch.part for batch in request.parts}) < len(request.parts):
        raise bad_request("a step trains each part with one batch only")
    tensors = iter(decode_all([head for batch in request.parts for head in batch.tensors], payload))
    found = tuple(
        (graph.parts[batch.part], [next(tensors) for _ in batch.tensors]) for batch in request.parts
    )
    step = request.id
    return PartsArrived(step.term, step.step, found, request.decided_step, tuple(request.norms))


async def answer_gradient(
    hosted: TrainingVNodes, request: vnode_pb2.GradientRequest
) -> tuple[vnode_pb2.HopReply, Buffer | None]:
    """Returns a step's gradients of an input or part; RefusedError if no longer kept."""
    found = await hosted.input_gradients(request.id.step, request.input, request.part)
    if request.part:
        heads, whole = encode_all(found)
        return vnode_pb2.HopReply(tensors=heads), whole
    head, payload = encode(found[0])
    return vnode_pb2.HopReply(tensor=head), payload


def _check_granted(graph: CompiledGraph, use: str) -> None:
    if not allows(graph, use):
        raise RefusedError(
            f"the owner of {graph.name} does not allow calls to its parts for {use}: "
            f"its spec says experts: {graph.experts}",
            code=NOT_GRANTED,
        )


def _check_part(
    graph: CompiledGraph, part: Subgraph, use: str, tensors: Sequence[common_pb2.Tensor]
) -> None:
    _check_granted(graph, use)
    refs = part.taken(backward=use != FORWARD_ONLY)
    if len(tensors) != len(refs):
        wanted = f"{len(refs)} tensors ({', '.join(refs[:16])})"
        raise bad_request(f"{part.name} takes {wanted}, not {len(tensors)}")
    for ref, tensor in zip(refs, tensors, strict=True):
        check_tensor_fits(graph, ref, part.name, tensor)
        if tensor.codec != RAW:
            raise bad_request("the tensors of a part must be sent raw")
        if tensor.shape[0] != tensors[0].shape[0]:
            raise bad_request(f"{part.name} needs as many samples of {ref} as of {refs[0]}")


HEADER_BYTES = 64 << 10  # allowance for a safetensors header


class Engine:
    """Creates VNodes and runs inference. Runs on the gRPC thread.

    `forward` passes an inference request to another VNode on this host.
    """

    def __init__(self, context: HostContext, forward: Deliver) -> None:
        me, self._context = context.swarm.keypair.peer_id, context
        self.inference = Inference(me, context.compute, context.router, context.memory, forward)

    def begin(self, net: HostedNetwork, vnodes: Sequence[str]) -> TrainingVNodes:
        """Starts replicas of VNodes in a network's current term."""
        return TrainingVNodes(net, vnodes, self._context)

    def load(self, net: HostedNetwork, state_of: StateOf) -> LoadedVNodes:
        """Loads a whole network for inference only, with these states."""
        return LoadedVNodes(net, net.graph.vnodes(), replace(self._context, state_of=state_of))


def payload_bytes_max(graph: CompiledGraph, request: Request) -> int:
    """The largest payload of a request; raises KeyError if it names an unknown node or part."""
    if isinstance(request, vnode_pb2.SubgraphRequest):
        taken = graph.parts[request.part].taken(backward=request.backward)
        return sum(bytes_max(graph, ref) for ref in taken)
    if isinstance(request, vnode_pb2.SubgraphsRequest):
        parts = (graph.parts[batch.part] for batch in request.parts)
        return sum(bytes_max(graph, ref) for part in parts for ref in part.taken(backward=True))
    if isinstance(request, vnode_pb2.FollowRequest):
        return graph.node(request.vnode).state_bytes + HEADER_BYTES
    if isinstance(request, vnode_pb2.TrainRequest):
        graph, ref = training_graph(graph), tensor_ref(request)
    elif isinstance(request, vnode_pb2.ForwardRequest) and request.source:
        ref = request.source
    else:
        return 0  # a failure report has no tensor
    return packed_bytes(bytes_max(graph, ref), request.tensor.codec)
