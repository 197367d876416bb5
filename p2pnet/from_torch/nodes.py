"""Makes a spec's nodes of a forward's parts: their ids, groups, and whether they are frozen.

A module keeps its own name, so that weights keep torch's names. A function is named after the
module whose forward calls it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import takewhile
from typing import Any

from p2pnet.errors import SpecError
from p2pnet.from_torch.layers import SAME, Recognizer
from p2pnet.from_torch.ops import INPUT, Op, Stored
from p2pnet.from_torch.partition import Part
from p2pnet.from_torch.programs import holding_program, write_program
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.catalogue.config import fill
from p2pnet.graph.catalogue.operator_graphs import OPERATOR_GRAPH
from p2pnet.graph.settings import TARGET

# Components that are worth their own host. All others share the group of their input.
_HEAVY = (
    "Linear", "Conv1d", "Conv2d", "ConvTranspose2d", "Embedding", "MultiheadAttention", "LSTM",
    "GRU",
)  # fmt: skip
_FEW_OPS = 2  # so few are not worth an operator graph, if the catalogue has them
_ID_CHARS_MAX = 56  # leaves room for a number, and for the suffix of a local head


class Nodes:
    """The nodes of one model, in the order of execution.

    Args:
        inputs: the id of each of the network's inputs, by the forward's argument.
        modules: the paths of all modules, which no function may take as its id.
        trained: the keys of the parameters that get a gradient.
    """

    def __init__(
        self, inputs: Mapping[str, str], modules: Iterable[str], trained: Collection[str]
    ) -> None:
        self.specs: list[dict[str, Any]] = []
        self._inputs, self._trained = inputs, trained
        self._ids: dict[Op, str] = {}
        self._used = {TARGET, "", *inputs.values()}
        self._reserved = set(modules)
        self._paths: dict[str, str] = {}  # by id: the module that computes the node
        self._heavy: set[str] = set()
        self._kept: set[str] = set()  # the keys of the tensors that the nodes have

    def id_of(self, op: Op) -> str:
        """The node, or the network's input, that returns an op's result."""
        return self._inputs[op.args["name"]] if op.name == INPUT else self._ids[op]

    def free_id(self, wanted: str, *, is_module: bool = False) -> str:
        """A new id; that of a module only for that module."""
        found = wanted = re.sub(r"[^A-Za-z0-9_.-]", "_", wanted)[-_ID_CHARS_MAX:].lstrip(".")
        number = 1
        while found in self._used or (found in self._reserved and not (is_module and number == 1)):
            found, number = f"{wanted}_{number}", number + 1
        self._used.add(found)
        return found

    def add(self, parts: Sequence[Part], recognizer: Recognizer) -> None:
        """Adds the nodes for all parts of the forward."""
        self._used.update(part.layer.id for part in parts if part.layer)
        for part in parts:
            functions = [recognizer.function(op) for op in part.ops[: _FEW_OPS + 1]]
            known = {*part.inputs, *part.ops}
            if part.layer is not None:
                self._add_layer(part, recognizer)
            elif len(functions) <= _FEW_OPS and all(f and known >= {*f.inputs} for f in functions):
                for op, layer in zip(part.ops, functions, strict=True):
                    self._add_layer(Part([op], [], layer), recognizer)
            else:
                self._add_graph(part)

    def _add_layer(self, part: Part, recognizer: Recognizer) -> None:
        op, layer = part.ops[-1], part.layer
        assert layer is not None
        if layer.type == SAME:
            self._ids[op] = self.id_of(layer.inputs[0])
            return
        is_module = recognizer.is_module(op)
        name = op.path if is_module else f"{op.path}.{op.function.rstrip('_')}"
        id = layer.id or self.free_id(name, is_module=is_module)
        spec = self._add(op, id, layer.type, layer.config, layer.inputs)
        if layer.tied is not None:
            spec["tied"] = self._ids[layer.tied]
            return
        component = COMPONENTS[layer.type]
        config = fill(id, component.keys, layer.config)
        self._kept.update(f"{id}.{name}" for name in component.buffers(config))
        self._note_tensors(spec, [each.stored for each in layer.weights if each.stored])

    def _add_graph(self, part: Part) -> None:
        tensors = [op.stored for op in part.ops if op.stored and op.stored.keys]
        owned = [each for each in tensors if each.is_parameter] or tensors
        paths = [each.keys[0].split(".")[:-1] for each in owned]
        paths = paths or [op.path.split(".") for op in part.ops if not op.stored]
        path = ".".join(names[0] for names in takewhile(_are_equal, zip(*paths, strict=False)))
        is_whole = bool(owned) or all(op.path == path for op in part.ops if not op.stored)
        is_module = is_whole and not any(
            other.startswith(f"{path}.") for other in self._reserved if not owned
        )
        name = path if path and is_module else f"{path}.{part.ops[-1].function.strip('_')}"
        id = self.free_id(name, is_module=is_module)
        config = {"program": write_program(id, part.inputs, part.ops)}
        self._note_tensors(
            self._add(part.ops[-1], id, OPERATOR_GRAPH, config, part.inputs), tensors
        )
        self._paths[id] = path
        if any(each.is_parameter and each.value.ndim > 1 for each in tensors):
            self._heavy.add(id)

    def _add(
        self, op: Op, id: str, type: str, config: Mapping[str, Any], inputs: Sequence[Op]
    ) -> dict[str, Any]:
        taken = [self.id_of(each) for each in inputs]
        self.specs.append({"id": id, "type": type, "config": dict(config), "inputs": taken})
        self._ids[op], self._paths[id] = id, op.path
        if type in _HEAVY:
            self._heavy.add(id)
        return self.specs[-1]

    def _note_tensors(self, spec: dict[str, Any], tensors: Sequence[Stored]) -> None:
        self._kept.update(key for each in tensors for key in each.keys)
        if tensors and not any(e.is_updated or e.keys[0] in self._trained for e in tensors):
            spec["trainable"] = False

    def keep_unused(self, tensors: Iterable[Stored]) -> None:
        """Adds a node for the rest of the state_dict, so that trained weights load strictly."""
        unused = [each for each in tensors if each.is_exported and each.keys[0] not in self._kept]
        if not unused:
            return
        id, first = self.free_id("unused_weights"), self.specs[0]["id"]
        for spec in self.specs:
            spec["inputs"] = [id if ref == first else ref for ref in spec["inputs"]]
        self._ids = {op: id if known == first else known for op, known in self._ids.items()}
        config = {"program": holding_program(id, list(dict.fromkeys(unused)))}
        own = {"id": id, "type": OPERATOR_GRAPH, "config": config, "inputs": [first]}
        self.specs.insert(1, own | {"trainable": False})

    def group_cheap_nodes(self) -> None:
        """Puts each cheap node in the group of its latest input, as a hop would cost more."""
        groups: dict[str, str] = {}
        places = {spec["id"]: place for place, spec in enumerate(self.specs)}
        cheap = set()  # the groups without a heavy node
        for spec in self.specs:
            id, taken = spec["id"], [ref for ref in spec["inputs"] if ref in places]
            group = groups[spec.get("tied") or max(taken, key=places.__getitem__)] if taken else ""
            if not group or (id in self._heavy and group not in cheap):
                cheap.add(group := id)
            if id in self._heavy:
                cheap.discard(group)
            spec["group"] = groups[id] = group

    def group_by_blocks(self, blocks: Sequence[str]) -> None:
        """Makes a group of each of these modules, with the nodes that follow it."""

        def block_of(spec: Mapping[str, Any]) -> str:
            path = self._paths.get(spec["id"], "")
            return max((b for b in blocks if f"{path}.".startswith(f"{b}.")), key=len, default="")

        found = [block for spec in self.specs if (block := block_of(spec))]
        for block in blocks:
            if block not in found:
                why = "has no layer of its own" if block in self._reserved else "is not a module"
                raise SpecError(f"blocks has {block!r}, which {why}: use names of named_modules()")
        group = found[0]
        for spec in self.specs:
            spec["group"] = group = block_of(spec) or group


def _are_equal(names: Sequence[str]) -> bool:
    return len(set(names)) == 1
