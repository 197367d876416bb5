"""Events and effects of `StepCore` (`step.py`), and the training messages between hosts.

Payloads are opaque to the core: it returns in effects what the shell passed in events. Steps count
from 1; micro-batches, stages and slots from 0.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from p2pnet.errors import MalformedError
from p2pnet.graph.compiled import CompiledGraph, GraphPart
from p2pnet.graph.draft import LOCAL, OFF
from p2pnet.graph.stages import InputEdge, OutputEdge, Stage
from p2pnet.hops.refusals import BAD_REQUEST, TOO_LARGE, raise_refusal, refusal
from p2pnet.hops.tensors import Array, Buffer, decode, digest_of, dtype_name
from p2pnet.v1 import common_pb2, vnode_pb2


@dataclass(frozen=True, slots=True)
class PipelineConfig:
    """How far the steps of a network may overlap (DESIGN D11).

    Attributes:
        staleness: how many steps old the weights of a forward pass are.
        ahead: 0: a step is applied once it is decided. Above 0 (local learning): as soon as its
            gradients are held, at most so many steps before it is decided.
        snapshot_every: every how many steps the states are kept, as steps go on before they are
            stored; 0: never.
        clips: whether gradients are clipped.
        shared: whether VNodes here have copies elsewhere. Then a step is held here once the
            gradients of all lanes are (`AllReduceDone`).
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
    """The mean loss of a batch, and how many answers were correct out of `samples`."""

    loss: float
    correct: int
    samples: int


def combined(metrics: Sequence[Metrics]) -> Metrics:
    """The metrics of a batch, from those of its parts, in their order."""
    samples = sum(part.samples for part in metrics)
    loss = 0.0
    for part in metrics:  # `sum` rounds floats in another way from Python 3.12 on
        loss += part.loss * part.samples
    return Metrics(loss / samples, sum(part.correct for part in metrics), samples)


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
    payload: object
    digest: bytes
    decided_step: int
    batch_samples: int = 1  # in all micro-batches together
    norms: tuple[float, ...] = ()
    attempt: int = 0  # see `LanesMoved`


@dataclass(frozen=True, slots=True)
class ActivationArrived(Arrival):
    """An input."""


@dataclass(frozen=True, slots=True)
class GradientArrived(Arrival):
    """The gradient of an output. It has no payload if that of a later consumer has it already."""


@dataclass(frozen=True, slots=True)
class PartsArrived:
    """This step trains single parts instead of the whole network.

    `payload` has the parts on this host; all other VNodes rest.
    """

    term: int
    step: int
    payload: object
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
class LanesMoved:
    """Other copies compute some lanes from `from_step` on, which is not decided.

    `number` counts such changes. `lanes` has the lanes that start again: the `attempt` that
    messages about them have from now on, and the indexes of the stages that this host computes of
    them, in `stages`.
    """

    number: int
    from_step: int
    stages: Sequence[Stage]
    shards: Mapping[int, tuple[int, Sequence[int]]]


@dataclass(frozen=True, slots=True)
class OfStage:
    """What belongs to a micro-batch in a stage."""

    stage: int
    step: int
    micro_batch: int


# Events: results from the shell


@dataclass(frozen=True, slots=True)
class ForwardDone(OfStage):
    outputs: tuple[object, ...]  # one per output edge
    metrics: Metrics | None = None  # of the loss
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class Sent(OfStage):
    """All receivers have accepted the activations of a `SendActivations`."""

    attempt: int = 0


@dataclass(frozen=True, slots=True)
class BackwardDone(OfStage):
    gradients: tuple[object, ...]  # one per input edge that wants one
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class AllReduceDone:
    """The gradients of all lanes are held for the VNodes here, and other copies have ours.

    That was so under the `LanesMoved` of that number.
    """

    step: int
    number: int = 0


@dataclass(frozen=True, slots=True)
class PartsDone:
    """The gradients of a step of parts are held."""

    step: int


@dataclass(frozen=True, slots=True)
class ApplyDone:
    step: int


@dataclass(frozen=True, slots=True)
class ComputeFailed:
    """A `Run...` effect failed; the VNodes wait for a new epoch."""

    reason: str


Event = (
    Arrival | PartsArrived | Decided | LanesMoved
    | ForwardDone | Sent | BackwardDone | AllReduceDone | PartsDone | ApplyDone | ComputeFailed
)  # fmt: skip


# Effects


@dataclass(frozen=True, slots=True)
class RunForward(OfStage):
    inputs: tuple[object, ...]  # one per input edge
    batch_samples: int
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class RunBackward(OfStage):
    gradients: tuple[object, ...]  # one per output edge that returns one
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class RunRestart:
    """Forget what was computed of some lanes from a step on."""

    shards: tuple[int, ...]
    from_step: int


@dataclass(frozen=True, slots=True)
class Send(OfStage):
    """Send a stage's tensors on: one for each edge."""

    tensors: tuple[object, ...]
    batch_samples: int
    decided_step: int
    norms: tuple[float, ...]
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class SendActivations(Send):
    """Over all output edges."""


@dataclass(frozen=True, slots=True)
class SendGradients(Send):
    """Over the input edges that want one."""


@dataclass(frozen=True, slots=True)
class RunParts:
    step: int
    payload: object


@dataclass(frozen=True, slots=True)
class Report:
    """All gradients of the step are held.

    `metrics` are those of the lanes whose loss is on this host; with several `lanes` also by lane.
    """

    step: int
    metrics: Metrics | None
    shards: tuple[tuple[int, Metrics], ...] = ()
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class RunApply:
    """Apply a step; `norm` is that of all gradients of the network, if they are clipped."""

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


# Training messages
#
# A message is checked by what it says about its tensor before the tensor is decoded.

FORWARD, BACKWARD = vnode_pb2.DIRECTION_FORWARD, vnode_pb2.DIRECTION_BACKWARD


def keeps_states(graph: CompiledGraph) -> bool:
    """Whether hosts keep the states that a cut will ask for, until the next ones are there.

    Not where it may ask for what never changes, or where steps that count are computed again.
    """
    if graph.learning == LOCAL:
        return True
    return graph.checked == OFF and not any(map(graph.is_frozen, graph.vnodes()))


def pace_of(graph: CompiledGraph, *, shared: bool = False) -> PipelineConfig:
    """The `PipelineConfig` of a network; see there for `shared`."""
    return PipelineConfig(
        micro_batches=graph.micro_batches,
        shards=graph.lanes,
        staleness=graph.staleness,
        ahead=graph.window if graph.learning == LOCAL else 0,
        snapshot_every=graph.cut_every if keeps_states(graph) else 0,
        clips=graph.clip_norm > 0,
        shared=shared,
    )


def headers_of(request: vnode_pb2.TrainRequest) -> list[Arrival]:
    """The events of a training message, without its tensor; raises MalformedError."""
    step, norms = request.id, tuple(request.norms)
    kind: type[Arrival]
    if request.direction == FORWARD:
        kind, places = ActivationArrived, [(request.vnode, request.source, request.slot)]
        places += [(it.vnode, request.source, it.slot) for it in request.also]
    elif request.direction == BACKWARD:
        kind, places = GradientArrived, [(request.vnode, request.source, request.slot)]
        places += [(request.vnode, it.vnode, it.slot) for it in request.also]
    else:
        raise MalformedError("a training message has no valid direction")
    return [
        kind(
            step.epoch, step.step, step.micro_batch, *place, None, request.tensor_digest,
            request.decided_step, request.batch_samples, norms, step.attempt,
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
    raise_refusal(misfit(graph, ref, request.vnode, request.tensor))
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
    return graph.batch_max * graph.tensor(ref).size_bytes


def arrival_of(term: int, edge: OutputEdge | InputEdge, effect: Send, tensor: object) -> Arrival:
    """What the node at the other end of an edge gets of an effect."""
    kind: type[Arrival] = GradientArrived
    if isinstance(edge, OutputEdge):
        kind, to = ActivationArrived, edge.consumer
    else:
        to = edge.source
    return kind(
        term, effect.step, effect.micro_batch, to, edge.node, edge.slot, tensor, b"",
        effect.decided_step, effect.batch_samples, effect.norms, effect.attempt,
    )  # fmt: skip


def request_of(network_id: str, events: Sequence[Arrival]) -> vnode_pb2.TrainRequest:
    """The message with which events reach another host, without its tensor.

    They share the first one's: see `also` in the protocol.
    """
    first, *others = events
    forward = isinstance(first, ActivationArrived)
    return vnode_pb2.TrainRequest(
        id=vnode_pb2.StepId(
            network_id=network_id,
            epoch=first.term,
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
        norms=first.norms,
        also=[
            vnode_pb2.Slot(vnode=it.node if forward else it.sender, slot=it.slot) for it in others
        ],
    )


def misfit(
    graph: CompiledGraph, ref: str, vnode: str, tensor: common_pb2.Tensor
) -> common_pb2.Refusal | None:
    """Refuses a tensor whose stated dtype and shape do not match the graph.

    `ref` is the node or network input whose output, or output's gradient, it is.
    """
    expected = graph.tensor(ref)
    samples, sample = sum(tensor.shape[:1]), list(tensor.shape[1:])
    dtype = dtype_name(tensor)
    if not tensor.shape or sample != list(expected.shape) or dtype != expected.dtype:
        detail = (
            f"{vnode} takes {expected.dtype}{list(expected.shape)} per sample of {ref}, "
            f"not {dtype}{sample[:16]}"
        )
    elif samples < 1:
        detail = f"a batch of {ref} must have 1 to {graph.batch_max} samples, not {samples}"
    elif samples > graph.batch_max:
        size = samples * expected.size_bytes
        detail = (
            f"{vnode} takes batches of at most {graph.batch_max} samples "
            f"({bytes_max(graph, ref)} bytes of {ref}), but this one has {samples} ({size} bytes)"
        )
        return refusal(TOO_LARGE, detail)
    else:
        return None
    return refusal(BAD_REQUEST, detail)


def array_of(payload: object) -> Array:
    """A payload of the step core as the tensor that it is."""
    return payload  # type: ignore[return-value]


def batches_of(payload: object) -> Sequence[tuple[GraphPart, Sequence[Array]]]:
    """The payload of a step of parts, as what it is."""
    return payload  # type: ignore[return-value]


def is_finite(payload: object) -> bool:
    """Whether a tensor has neither NaN nor infinity."""
    array = array_of(payload)
    return array.dtype.kind != "f" or bool(np.isfinite(array).all())


def bad_senders(effect: RunForward | RunBackward, stage: Stage) -> list[str]:
    """The nodes and inputs from which a stage got NaN or infinity."""
    if isinstance(effect, RunForward):
        given = zip((edge.source for edge in stage.inputs), effect.inputs, strict=True)
    else:
        given = zip((out.consumer for out in stage.gradients_wanted), effect.gradients, strict=True)
    return [sender for sender, tensor in given if not is_finite(tensor)]
