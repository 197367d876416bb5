"""The experts that a network offers to hivemind, and their uids. Sans-I/O.

The network's owner decides what callers may do with them (`experts:` in the spec).
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from p2pnet.graph.adapters import ADAPTER_BATCH_MAX
from p2pnet.graph.catalogue.components import HIVEMIND, neighbour_of
from p2pnet.graph.compiled import CompiledGraph, allows, is_whole, learns
from p2pnet.graph.settings import FORWARD_ONLY, GRADIENTS, NO_CALLS, TRAIN, TensorSpec

# Expert uids
#
# A uid is a prefix without dots, then numbers: `ffn.0.3` (hivemind.moe.expert_uid.UID_PATTERN).
# The numbers are the coordinates by which hivemind's beam search finds an expert. So a name that
# is already a uid stays as it is, other names keep their trailing numbers, and a name without
# any gets a 0.

# hivemind does not limit a coordinate, but packs it into at most 64 bits.
_COORDINATE = re.compile(r"0|[1-9][0-9]{0,8}")


def uids_of(network: str, parts: Iterable[str], taken: Collection[str] = ()) -> dict[str, str]:
    """The uids of a network (under "") and of its parts (by name).

    Part `layers.0.fc` of `mlp` is `mlp/layers/0/fc.0`, part `expert.3.7` is `mlp/expert.3.7`.
    The result is deterministic. Duplicates, also of those in `taken`, get another `.0`.
    """
    uids: dict[str, str] = {}
    used = dict.fromkeys(taken)
    for part in ("", *parts):
        uid = uid_of(f"{network}/{part}" if part else network)
        while uid in used:
            uid += ".0"
        used[uid] = None
        uids[part] = uid
    return uids


def uid_of(path: str) -> str:
    """The uid for a dotted path."""
    words = path.split(".")
    end = len(words)
    while end > 1 and _COORDINATE.fullmatch(words[end - 1]):
        end -= 1
    return ".".join(["/".join(words[:end]), *(words[end:] or ["0"])])


class CallError(Exception):
    """A call is refused; the message is one sentence for the caller.

    hivemind sends callers the `repr` of some errors and the `str` of others.
    """

    def __repr__(self) -> str:
        return str(self)


@dataclass(frozen=True, slots=True)
class Slot:
    """A tensor of a call. `of` describes it in messages."""

    of: str
    spec: TensorSpec


@dataclass(frozen=True, slots=True)
class Expert:
    """A whole network or one of its subgraphs (a "part"), exposed as a hivemind expert.

    `part` is the subgraph that backward calls use, or "" if no single one covers the whole network.
    `whole` is True if the expert's inputs and output are the network's.
    """

    uid: str
    part: str
    whole: bool
    inputs: tuple[Slot, ...]
    outputs: tuple[Slot, ...]
    samples_max: int  # per call
    backward: str  # TRAIN, GRADIENTS, or FORWARD_ONLY if there is no backward
    refusal: str = ""  # the answer to a backward call if there is none

    def slots(self, backward: bool) -> tuple[Slot, ...]:
        """The tensors of a call: the inputs and, for a backward, the gradients of the outputs."""
        if not backward:
            return self.inputs
        gradients = (Slot(f"the gradient of {slot.of}", slot.spec) for slot in self.outputs)
        return (*self.inputs, *gradients)

    def answers(self, backward: bool) -> tuple[Slot, ...]:
        """The tensors of its answer: the outputs, or the gradients of the inputs."""
        return self.inputs if backward else self.outputs


def experts_of(graph: CompiledGraph, taken: Collection[str] = ()) -> list[Expert]:
    """All experts of a network; none if its owner has closed it.

    `taken`: uids that other networks use.
    """
    if graph.experts == NO_CALLS:
        return []
    parts = {name: part for name, part in graph.parts.items() if part.outputs}
    uids = uids_of(graph.name, parts, taken)
    whole_parts = [name for name, part in parts.items() if is_whole(graph, part)]
    # A packed network takes calls as large as a language model that is trained on windows.
    samples_max = max(graph.batch_max, ADAPTER_BATCH_MAX) if graph.is_packed else graph.batch_max

    def expert(
        uid: str, part: str, inputs: Iterable[str], outputs: Iterable[str], *, whole: bool
    ) -> Expert:
        takes = tuple(Slot(ref, graph.tensor(ref)) for ref in inputs)
        gives = tuple(Slot(ref, graph.tensor(ref)) for ref in outputs)
        backward = _backward(graph, trainable=whole or learns(graph, parts[part]), part=bool(part))
        return Expert(uid, part, whole, takes, gives, samples_max, *backward)

    covering = whole_parts[0] if whole_parts else ""
    experts = [expert(uids[""], covering, graph.inputs, [graph.output], whole=True)]
    for name, part in parts.items():
        whole = name in whole_parts and part.outputs == (graph.output,)
        experts.append(expert(uids[name], name, part.inputs, part.outputs, whole=whole))
    return experts


def _backward(graph: CompiledGraph, *, trainable: bool, part: bool) -> tuple[str, str]:
    """Returns the backward mode, and the refusal if there is none. Training needs weights."""
    if trainable and graph.experts == TRAIN:
        return TRAIN, ""
    if part and allows(graph, GRADIENTS):
        return GRADIENTS, ""
    if graph.experts == FORWARD_ONLY:
        return FORWARD_ONLY, (
            f"network {graph.name} allows only forward calls (`experts: forward`): call it under "
            "torch.no_grad(), or ask its owner to submit it with `experts: gradients` or "
            "`experts: train`"
        )
    return FORWARD_ONLY, (
        f"network {graph.name} gives gradients only for its parts (`experts: {graph.experts}`): "
        "call these one after the other, or ask its owner to submit it with `experts: train`"
    )


def external_uids(graphs: Iterable[CompiledGraph]) -> dict[str, str]:
    """The uids of hivemind servers' experts that networks use, with the network's name.

    The gateway must not offer these: it would take callers away from those servers, and its
    own networks would call it instead.
    """
    return {
        str(node.config["uid"]): graph.name
        for graph in graphs
        for node in graph.nodes
        if neighbour_of(node.type) == HIVEMIND
    }
