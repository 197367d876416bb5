"""Validates an inference request before its tensor is decoded, and finds its stages. Sans-I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from p2pnet.errors import SpecError
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import at_length
from p2pnet.graph.stages import Stage
from p2pnet.hops.refusals import BAD_REQUEST, bad_request, refused_as
from p2pnet.v1 import vnode_pb2
from p2pnet.v1.common_pb2 import Tensor
from p2pnet.vnode.inference.top_logits import PREDICTED
from p2pnet.vnode.training.step_events import check_tensor_fits

ID_BYTES_MAX = 64
SEGMENTS_MAX = 32  # in a pack


@dataclass(frozen=True, slots=True)
class ValidRequest:
    """The stage inputs that a request feeds, and limits for its tensor."""

    places: tuple[tuple[Stage, int], ...]
    tokens: int  # in a session's chunk; 0: no session
    bytes_max: int  # of its tensor


def validate_request(
    graph: CompiledGraph, stages: Sequence[Stage], request: vnode_pb2.ForwardRequest
) -> ValidRequest:
    """Finds the stage inputs that a request is for; raises RefusedError if it is invalid."""
    if max(len(request.request_id), len(request.session)) > ID_BYTES_MAX:
        raise bad_request(f"a request or session id is longer than {ID_BYTES_MAX} bytes")
    found = []
    for vnode, slot in (
        (request.vnode, request.slot),
        *((receiver.vnode, receiver.slot) for receiver in request.also),
    ):
        if (place := _place_of(stages, vnode, slot, request.source)) is None:
            detail = f"{request.source} is not input {slot} of {vnode}, or both live on this host"
            raise bad_request(detail)
        found.append(place)
    if request.segments or request.targets:
        tokens = _packed_tokens(graph, request)
        graph = _at_length(graph, 0, 1)
        token = Tensor(dtype=request.tensor.dtype, shape=[1, *request.tensor.shape[1:]])
        check_tensor_fits(graph, request.source, request.vnode, token)
        return ValidRequest(tuple(found), tokens, tokens * graph.tensor(request.source).size_bytes)
    tokens = 0
    if request.session:
        shape = request.tensor.shape  # samples first, then tokens
        tokens = int(shape[1]) if len(shape) > 1 else 0
        graph = _at_length(graph, request.position, tokens)
    check_tensor_fits(graph, request.source, request.vnode, request.tensor)
    bytes_max = graph.batch_max * graph.tensor(request.source).size_bytes
    return ValidRequest(tuple(found), tokens, bytes_max)


def computes_output(graph: CompiledGraph, stages: Sequence[Stage]) -> bool:
    """Whether one of these stages computes the network's output."""
    return any(graph.output in stage.nodes for stage in stages)


def is_whole_network(graph: CompiledGraph, stage: Stage) -> bool:
    """Whether a stage computes the network's output from its inputs without other stages."""
    alone = all(edge.source in graph.inputs for edge in stage.inputs) and not stage.outputs
    return alone and graph.output in stage.nodes


def wanted(graph: CompiledGraph, stage: Stage) -> tuple[str, ...]:
    """The nodes of a stage whose outputs are used outside it."""
    found = dict.fromkeys(edge.node for edge in stage.outputs)
    if graph.output in stage.nodes:
        found[graph.output] = None
    return tuple(found)


def _packed_tokens(graph: CompiledGraph, request: vnode_pb2.ForwardRequest) -> int:
    """The number of a pack's tokens; raises RefusedError unless it is within all limits."""
    segments, tokens = request.segments, len(request.targets)
    wants_more = request.last or request.hidden or request.HasField("generation")
    if wants_more or not (request.session and graph.hidden):
        raise bad_request("a pack needs a language model and a session, and returns only scores")
    if not (
        0 < len(segments) <= SEGMENTS_MAX
        and all(each.tokens for each in segments)
        and sum(each.tokens for each in segments) == tokens <= graph.part_tokens
        and request.tensor.shape[:1] == [tokens]
        and sum(each.position for each in segments) + tokens <= graph.context_tokens
    ):
        raise bad_request(
            f"a pack for {graph.name} has up to {graph.part_tokens} tokens, each with a target, of "
            f"up to {SEGMENTS_MAX} sequences with up to {graph.context_tokens} tokens in all"
        )
    vocabulary = range(graph.tensor(graph.output).shape[-1])
    named = {*request.targets} - {IGNORED, PREDICTED}
    named.update(*(each.choices for each in segments))
    if any(token not in vocabulary for token in named) or any(
        len(each.choices) > len(vocabulary) for each in segments
    ):
        raise bad_request(f"the targets or choices do not fit the tokens of {graph.name}")
    return tokens


def _place_of(
    stages: Sequence[Stage], vnode: str, slot: int, source: str
) -> tuple[Stage, int] | None:
    for stage in stages:
        for place, edge in enumerate(stage.inputs):
            if (edge.node, edge.slot, edge.source) == (vnode, slot, source):
                return stage, place
    return None


def _at_length(graph: CompiledGraph, position: int, tokens: int) -> CompiledGraph:
    """The graph for `tokens` tokens; raises RefusedError if the sequence becomes too long."""
    longest = graph.context_tokens
    if not 0 < tokens <= longest - position:
        raise bad_request(
            f"network {graph.name} takes sequences of up to {longest} tokens, but this part has "
            f"{tokens} after the first {position}"
        )
    with refused_as(BAD_REQUEST, SpecError):
        return at_length(graph, tokens)
