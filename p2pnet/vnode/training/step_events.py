"""Events and effects of `StepCore` (`step.py`), and the training messages between hosts.

Payloads are opaque to the core: it returns in effects what the shell passed in events. Steps count
from 1; micro-batches, stages and slots from 0.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from p2pnet.errors import MalformedError, RefusedError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.packed import POSITIONS
from p2pnet.graph.settings import LOCAL
from p2pnet.graph.stages import InputEdge, OutputEdge, Stage
from p2pnet.graph.training_mode import keeps_states, mode_of
from p2pnet.hops.refusals import TOO_LARGE, bad_request
from p2pnet.hops.tensors import Array, Buffer, decode, digest_of, dtype_name
from p2pnet.v1 import common_pb2, vnode_pb2


@dataclass(frozen=True, slots=True)
class PipelineConfig:
    """How far the steps of a network may overlap in the pipeline.

    Attributes:
        micro_batches: per step; 0: each step's messages state its number, as in a packed network.
        staleness: how many steps old the weights of a forward pass are.
        ahead: 0: a step is applied once it is decided. Above 0 (local learning): as soon as its
            gradients are held, up to this many steps before it is decided.
        snapshot_every: the number of steps between in-memory snapshots, which let training
            continue while states are stored; 0: none.
        clips: whether gradients are clipped.
        shared: whether local VNodes have replicas. Then a step's gradients only count as held
            after the all-reduce (`AllReduceDone`).
    """

    micro_batches: int = 1
    shards: int = 1
    staleness: int = 0
    ahead: int = 0
    snapshot_every: int = 0
    clips: bool = False
    shared: bool = False


@dataclass(frozen=True, slots=True)
class Metrics:
    """The mean loss of a batch, and how many of its `samples` predictions were correct."""

    loss: float
    correct: int
    samples: int


def combined(metrics: Sequence[Metrics]) -> Metrics:
    """Combines the metrics of a batch's parts, in their order."""
    samples = sum(part.samples for part in metrics)
    loss = 0.0
    for part in metrics:  # `sum` rounds floats in another way from Python 3.12 on
        loss += part.loss * part.samples
    return Metrics(loss / max(1, samples), sum(part.correct for part in metrics), samples)


# Events: messages from peers


@dataclass(frozen=True, slots=True)
class Arrival:
    """A tensor for `node` from the other end of an edge.

    `norms` are of the last decided steps, if gradients are clipped.
    """

    term: int
    step: int
    micro_batch: int
    node: str  # the receiver
    sender: str
    slot: int  # of whichever of the two is the consumer
    payload: Any
    digest: bytes
    decided_step: int
    batch_samples: int = 1  # in all micro-batches together
    norms: tuple[float, ...] = ()
    attempt: int = 0  # see `ShardsMoved`
    micro_batches: int = 0  # of the step, if that varies


@dataclass(frozen=True, slots=True)
class ActivationArrived(Arrival):
    """An input activation."""


@dataclass(frozen=True, slots=True)
class GradientArrived(Arrival):
    """An output's gradient. It has no payload if it is summed into that of a later consumer."""


@dataclass(frozen=True, slots=True)
class PartsArrived:
    """A step that trains single subgraphs instead of the whole network.

    `payload` has the subgraphs on this host. All other VNodes are idle.
    """

    term: int
    step: int
    payload: Any
    decided_step: int
    norms: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class Decided:
    """Every step up to `step` is decided."""

    term: int
    step: int
    norms: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class SaveRequested(Decided):
    """Save the states after `step`, too."""


@dataclass(frozen=True, slots=True)
class ShardsMoved:
    """Some shards move to other replicas from `from_step` on, which is not decided yet.

    `number` counts such changes. `shards` maps each restarted shard to the `attempt` that its
    messages carry from now on, and to the indexes in `stages` of the stages that this host computes
    for it.
    """

    number: int
    from_step: int
    stages: Sequence[Stage]
    shards: Mapping[int, tuple[int, Sequence[int]]]


@dataclass(frozen=True, slots=True)
class OfStage:
    """Identifies a micro-batch in a stage. A result repeats the `micro_batches` of its effect."""

    stage: int
    step: int
    micro_batch: int
    micro_batches: int = field(default=0, kw_only=True)  # of the step, if that varies


# Events: results from the shell


@dataclass(frozen=True, slots=True)
class ForwardDone(OfStage):
    outputs: tuple[Any, ...]  # one per output edge
    metrics: Metrics | None = None  # of the loss
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class Sent(OfStage):
    """All receivers have accepted the activations of a `SendActivations`."""

    attempt: int = 0


@dataclass(frozen=True, slots=True)
class BackwardDone(OfStage):
    gradients: tuple[Any, ...]  # one per input edge that wants one
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class AllReduceDone:
    """The all-reduce is complete: the totals are held here, and other replicas have our sums.

    `number` is that of the replica assignment at the time.
    """

    step: int
    number: int = 0


@dataclass(frozen=True, slots=True)
class PartsDone:
    """The gradients of a subgraph step are held."""

    step: int


@dataclass(frozen=True, slots=True)
class ApplyDone:
    step: int


@dataclass(frozen=True, slots=True)
class ComputeFailed:
    """A `Run...` effect failed. The VNodes wait for a new term."""

    reason: str


Event = (
    Arrival | PartsArrived | Decided | ShardsMoved
    | ForwardDone | Sent | BackwardDone | AllReduceDone | PartsDone | ApplyDone | ComputeFailed
)  # fmt: skip


# Effects


@dataclass(frozen=True, slots=True)
class RunForward(OfStage):
    inputs: tuple[Any, ...]  # one per input edge
    batch_samples: int
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class RunBackward(OfStage):
    gradients: tuple[Any, ...]  # one per output edge that returns one
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class RunRestart:
    """Discard the work on some shards, from a step on."""

    shards: tuple[int, ...]
    from_step: int


@dataclass(frozen=True, slots=True)
class Send(OfStage):
    """Send a stage's tensors, one per edge."""

    tensors: tuple[Any, ...]
    batch_samples: int
    decided_step: int
    norms: tuple[float, ...]
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class SendActivations(Send):
    """Send activations over all output edges."""


@dataclass(frozen=True, slots=True)
class SendGradients(Send):
    """Send gradients over the input edges that need one."""


@dataclass(frozen=True, slots=True)
class RunParts:
    step: int
    payload: Any


@dataclass(frozen=True, slots=True)
class Report:
    """Report that all gradients of the step are held.

    `metrics` cover the shards whose loss is on this host. With several shards, `shards` has them
    separately.
    """

    step: int
    metrics: Metrics | None
    shards: tuple[tuple[int, Metrics], ...] = ()
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class RunApply:
    """Run the optimizer step. `norm` is the global gradient norm, if gradients are clipped."""

    step: int
    norm: float


@dataclass(frozen=True, slots=True)
class RunSave:
    step: int


@dataclass(frozen=True, slots=True)
class Refuse:
    code: int
    detail: str


Effect = (
    RunForward | RunBackward | Send | RunRestart | RunParts | Report | RunApply | RunSave
    | Refuse
)  # fmt: skip


# Training messages. A message's header is validated before its tensor is decoded.

FORWARD, BACKWARD = vnode_pb2.DIRECTION_FORWARD, vnode_pb2.DIRECTION_BACKWARD


def pace_of(graph: CompiledGraph, *, shared: bool = False) -> PipelineConfig:
    """Returns a network's `PipelineConfig`; see that class for `shared`."""
    return PipelineConfig(
        micro_batches=mode_of(graph).micro_batches,
        shards=graph.lanes,
        staleness=graph.staleness,
        ahead=graph.window if graph.learning == LOCAL else 0,
        snapshot_every=graph.cut_every if keeps_states(graph) else 0,
        clips=graph.clip_norm > 0,
        shared=shared,
    )


def headers_of(request: vnode_pb2.TrainRequest) -> list[Arrival]:
    """Converts a training message to events, without decoding its tensor. Raises MalformedError."""
    step, norms = request.id, tuple(request.norms)
    kind: type[Arrival]
    if request.direction == FORWARD:
        kind, places = ActivationArrived, [(request.vnode, request.source, request.slot)]
        places += [(other.vnode, request.source, other.slot) for other in request.also]
    elif request.direction == BACKWARD:
        kind, places = GradientArrived, [(request.vnode, request.source, request.slot)]
        places += [(request.vnode, other.vnode, other.slot) for other in request.also]
    else:
        raise MalformedError("a training message has no valid direction")
    return [
        kind(
            step.term, step.step, step.micro_batch, *place, None, request.tensor_digest,
            request.decided_step, request.batch_samples, norms, step.attempt, request.micro_batches,
        )
        for place in places
    ]  # fmt: skip


def arrivals_of(
    graph: CompiledGraph,
    heads: Sequence[Arrival],
    request: vnode_pb2.TrainRequest,
    payload: Buffer | None,
) -> list[Arrival]:
    """Decodes a message's tensor; returns the events with it.

    Raises:
        RefusedError: it does not fit the graph.
        MalformedError: invalid tensor, or one that does not match its digest.
    """
    ref = tensor_ref(request)
    check_tensor_fits(graph, ref, request.vnode, request.tensor)
    tensor = decode(request.tensor, payload, bytes_max=bytes_max(graph, ref))
    if request.tensor_digest and request.tensor_digest != digest_of(tensor):
        raise MalformedError("the tensor does not match its digest")
    first, *others = heads
    also = tensor if request.direction == FORWARD else None
    return [replace(first, payload=tensor), *(replace(head, payload=also) for head in others)]


def tensor_ref(request: vnode_pb2.TrainRequest) -> str:
    """The node or network input whose output, or output's gradient, a message has."""
    return request.vnode if request.direction == BACKWARD else request.source


def bytes_max(graph: CompiledGraph, ref: str) -> int:
    """The size of the largest batch of a node's output or a network input."""
    samples = 1 if POSITIONS in graph.inputs else graph.batch_max
    return samples * graph.tensor(ref).size_bytes


def arrival_of(term: int, edge: OutputEdge | InputEdge, effect: Send, tensor: object) -> Arrival:
    """Converts a send effect to the event for the node at the other end of an edge."""
    kind: type[Arrival] = GradientArrived
    if isinstance(edge, OutputEdge):
        kind, to = ActivationArrived, edge.consumer
    else:
        to = edge.source
    return kind(
        term, effect.step, effect.micro_batch, to, edge.node, edge.slot, tensor, b"",
        effect.decided_step, effect.batch_samples, effect.norms, effect.attempt,
        effect.micro_batches,
    )  # fmt: skip


def request_of(network_id: str, events: Sequence[Arrival]) -> vnode_pb2.TrainRequest:
    """Builds the message that carries events to another host, without the tensor.

    All events share the first one's tensor: see `also` in the protocol.
    """
    first, *others = events
    forward = isinstance(first, ActivationArrived)
    return vnode_pb2.TrainRequest(
        id=vnode_pb2.StepId(
            network_id=network_id,
            term=first.term,
            step=first.step,
            micro_batch=first.micro_batch,
            attempt=first.attempt,
        ),
        vnode=first.node,
        direction=FORWARD if forward else BACKWARD,
        source=first.sender,
        slot=first.slot,
        decided_step=first.decided_step,
        batch_samples=first.batch_samples,
        micro_batches=first.micro_batches,
        norms=first.norms,
        also=[
            vnode_pb2.Slot(vnode=other.node if forward else other.sender, slot=other.slot)
            for other in others
        ],
    )


def check_tensor_fits(
    graph: CompiledGraph, ref: str, vnode: str, tensor: common_pb2.Tensor
) -> None:
    """Raises RefusedError if a tensor's stated dtype and shape do not match the graph.

    `ref` is the node or network input whose output, or output's gradient, it is.
    """
    expected, shape, dtype = graph.tensor(ref), list(tensor.shape), dtype_name(tensor)
    if POSITIONS in graph.inputs:  # the training graph of a packed network
        longest = [1, *expected.shape]
        fits = shape == longest
        if ref != graph.output and len(shape) == len(longest) and 1 <= shape[1] <= graph.max_length:
            fits = shape == [1, shape[1], *longest[2:]]
        if not fits or dtype != expected.dtype:
            raise bad_request(
                f"{vnode} takes a pack of {ref} of up to {expected.dtype}{longest}, "
                f"not {dtype}{shape[:16]}"
            )
    elif not shape or shape[1:] != list(expected.shape) or dtype != expected.dtype:
        raise bad_request(
            f"{vnode} takes {expected.dtype}{list(expected.shape)} per sample of {ref}, "
            f"not {dtype}{shape[1:17]}"
        )
    elif (samples := shape[0]) < 1:
        raise bad_request(
            f"a batch of {ref} must have 1 to {graph.batch_max} samples, not {samples}"
        )
    elif samples > graph.batch_max:
        size = samples * expected.size_bytes
        raise RefusedError(
            f"{vnode} takes batches of at most {graph.batch_max} samples "
            f"({bytes_max(graph, ref)} bytes of {ref}), but this one has {samples} ({size} bytes)",
            code=TOO_LARGE,
        )


def is_finite(array: Array) -> bool:
    """Whether a tensor has neither NaN nor infinity."""
    return array.dtype.kind != "f" or bool(np.isfinite(array).all())


def bad_senders(effect: RunForward | RunBackward, stage: Stage) -> list[str]:
    """The nodes and inputs from which a stage got NaN or infinity."""
    if isinstance(effect, RunForward):
        given = zip((edge.source for edge in stage.inputs), effect.inputs, strict=True)
    else:
        given = zip((out.consumer for out in stage.gradients_wanted), effect.gradients, strict=True)
    return [sender for sender, tensor in given if not is_finite(tensor)]
