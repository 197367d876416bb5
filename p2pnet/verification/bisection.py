"""Locates the first faulty step and VNode within a wrong commit. Sans-I/O.

It compares the journal of each step since the previous commit
(`p2pnet.orchestrator.training.journal`) with the replayed values. Later steps prove nothing: a
correct host that receives wrong inputs also produces wrong outputs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pnet.base.keys import short
from p2pnet.graph.attestations import parse_name
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.packed import training_graph
from p2pnet.graph.settings import TARGET
from p2pnet.orchestrator.training.journal import Statement, steps_of
from p2pnet.verification.attempts import TensorOrder, differing

OTHER_KIND = "its hosts round differently than this machine"
OTHER_BATCHES = "it was trained on other batches than these"
Values = Mapping[str, bytes]  # see `p2pnet.graph.attestations`


@dataclass(frozen=True, slots=True)
class Fault:
    """The first fault that an audit has found.

    Attributes:
        steps: the inclusive range that contains it.
        vnode, host: "" if unknown.
        why: why the result is imprecise, or who else is at fault.
        is_sure: whether the hosts' signatures prove it.
    """

    steps: tuple[int, int]
    vnode: str = ""
    host: str = ""
    why: str = ""
    is_sure: bool = False


def bisect_by_losses(
    after: int, step: int, theirs: Sequence[float], ours: Mapping[int, float]
) -> tuple[int, int]:
    """Returns the range that contains the first wrong step, according to a commit's losses.

    A loss reflects the weight update of the previous step. This only works between machines that
    round alike.
    """
    expected = after
    for at, loss in zip(steps_of(after, step), theirs, strict=False):
        if loss != ours[at]:
            return max(expected, after + 1), at
        expected = at
    return max(expected, after + 1), step


def bisect_by_statements(
    graph: CompiledGraph,
    steps: range,
    journal: Mapping[int, Sequence[Statement]],
    ours: Mapping[int, Values],
    fingerprint: str,
) -> Fault:
    """Finds the first wrong step in what the hosts have signed since the previous commit."""
    order, fed = TensorOrder(graph), (*training_graph(graph).inputs, TARGET)
    for step in steps:
        left, attested = (max(step - 1, steps[0]), steps[-1]), journal.get(step, ())
        if not attested:
            return Fault(left, why=f"no peer has the signed results of step {step}")
        if not fingerprint or any(each.fingerprint != fingerprint for each in attested):
            return Fault(left, why=OTHER_KIND)
        expected = ours[step]
        wrong_inputs = [name for each in attested for name in differing(each.got, expected)]
        if not wrong_inputs and not any(differing(each.made, expected) for each in attested):
            continue
        if any(parse_name(name).node in fed for name in wrong_inputs):
            return Fault((step, step), why=OTHER_BATCHES, is_sure=True)
        wrong_outputs = {
            name: each.host
            for each in attested
            if order.is_at_fault(each, expected)
            for name in differing(each.made, expected)
        }
        if not wrong_outputs:
            return Fault((step, step), why=_contradiction(attested, expected), is_sure=True)
        name = order.first(wrong_outputs)
        tensor = parse_name(name)
        # A wrong output may also come from a wrong weight update in the previous step.
        is_output = tensor.micro_batch is not None and tensor.slot is None
        first = max(step - 1, steps[0]) if is_output else step
        vnode = graph.home(tensor.node or graph.loss.id)
        return Fault((first, step), vnode, wrong_outputs[name], is_sure=True)
    # All attested values were correct, so the last optimizer step was wrong.
    return Fault((steps[-1], steps[-1]))


def _contradiction(attested: Sequence[Statement], expected: Values) -> str:
    """Describes a receiver that attests a wrong tensor which its sender attests as correct."""
    name, host = next(
        (name, each.host) for each in attested for name in differing(each.got, expected)
    )
    senders = [short(each.host) for each in attested if name in each.made]
    who = f"peers {' and '.join(senders)} and {short(host)}" if senders else f"peer {short(host)}"
    return f"{who} disagree on what one sent to the other, so one of them is faulty"
