"""Finds the step and the VNode with which a wrong commit went wrong. Pure.

It compares what was kept of each step since the commit before
(`p2pnet.orchestrator.training.journal`) with what should have come out. Nothing follows from later
steps: whoever gets something wrong computes something else, too, without any fault.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pnet.base.keys import short
from p2pnet.features.verification.attempts import TensorOrder
from p2pnet.graph.attestations import parse_name
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.draft import TARGET
from p2pnet.orchestrator.training.journal import Statement, steps_of

OTHER_KIND = "its hosts round differently than this machine"
OTHER_BATCHES = "it was trained with something else than these batches"
Values = Mapping[str, bytes]  # see `p2pnet.graph.attestations`


@dataclass(frozen=True, slots=True)
class Fault:
    """What was the first to go wrong.

    Attributes:
        steps: the first and the last of those of which it was one.
        vnode, host: "" if unknown.
        why: why it is not known exactly, or who else is to blame.
        is_sure: whether that follows from what hosts have signed.
    """

    steps: tuple[int, int]
    vnode: str = ""
    host: str = ""
    why: str = ""
    is_sure: bool = False


def bisect_by_losses(
    after: int, step: int, theirs: Sequence[float], ours: Mapping[int, float]
) -> tuple[int, int]:
    """The steps of which one was the first to go wrong, by the losses in a commit.

    A loss shows what became of the weights in the step before. Only for machines that round alike.
    """
    right = after
    for at, loss in zip(steps_of(after, step), theirs, strict=False):
        if loss != ours[at]:
            return max(right, after + 1), at
        right = at
    return max(right, after + 1), step


def bisect_by_statements(
    graph: CompiledGraph,
    steps: range,
    journal: Mapping[int, Sequence[Statement]],
    ours: Mapping[int, Values],
    fingerprint: str,
) -> Fault:
    """Finds the first step that went wrong, by what hosts have signed since the commit before."""
    order = TensorOrder(graph)
    for step in steps:
        left, said = (max(step - 1, steps[0]), steps[-1]), journal.get(step, ())
        if not said:
            return Fault(left, why=f"nobody has what hosts have signed about step {step}")
        if not fingerprint or any(it.fingerprint != fingerprint for it in said):
            return Fault(left, why=OTHER_KIND)
        right = ours[step]
        if not any(_differ(it.made, right) or _differ(it.got, right) for it in said):
            continue
        given = {*graph.inputs, TARGET}
        if any(parse_name(name).node in given for it in said for name in _differ(it.got, right)):
            return Fault((step, step), why=OTHER_BATCHES, is_sure=True)
        lies = {
            name: it.host
            for it in said
            if order.lied(it, right)
            for name in _differ(it.made, right)
        }
        if not lies:
            return Fault((step, step), why=_contradiction(said, right), is_sure=True)
        name = order.first(lies)
        tensor = parse_name(name)
        # An output may also be wrong because of what became of the weights in the step before.
        is_output = tensor.micro_batch is not None and tensor.slot is None
        first = max(step - 1, steps[0]) if is_output else step
        vnode = graph.home(tensor.node or graph.loss.id)
        return Fault((first, step), vnode, lies[name], is_sure=True)
    # All was right but for what somebody has made of the last gradients.
    return Fault((steps[-1], steps[-1]))


def _differ(said: Values, right: Values) -> list[str]:
    return [name for name, value in said.items() if right.get(name, value) != value]


def _contradiction(said: Sequence[Statement], right: Values) -> str:
    """Somebody got something wrong that its sender says to have made right."""
    name, host = next((name, it.host) for it in said for name in _differ(it.got, right))
    senders = [short(it.host) for it in said if name in it.made]
    who = f"peers {' and '.join(senders)} and {short(host)}" if senders else f"peer {short(host)}"
    return f"{who} do not agree on what one has sent the other, so one of them has lied"
