"""Writes ops as the program of an operator graph (`p2pnet.graph.catalogue.operator_graphs`)."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from p2pnet.compute.layers.operator_costs import CostMeter
from p2pnet.compute.layers.operator_graph import dry_run, traits_of
from p2pnet.errors import SpecError
from p2pnet.from_torch.ops import CAST, UPDATE, Op, Stored, descendants
from p2pnet.graph.catalogue.functions import pack_constant
from p2pnet.graph.catalogue.operator_graphs import (
    BUFFER_KIND,
    CONSTANT_KIND,
    PARAMETER_KIND,
    PROGRAM_CHARS_MAX,
    Batch,
    ByMode,
    Program,
    leaves,
    parse_program,
)
from p2pnet.graph.catalogue.operators import LAYOUT
from p2pnet.graph.catalogue.shapes import ShapeError
from p2pnet.graph.settings import BATCH_MAX

_IN_STATES = (torch.float32, torch.int64)
_SMALL_BATCHES = (2, 16)  # the second is for a loss that needs several samples


def write_program(
    id: str,
    inputs: Sequence[Op],
    ops: Sequence[Op],
    *,
    is_loss: bool = False,
    outputs: Sequence[Mapping[str, Any]] = (),
) -> str:
    """The program of the node `id`, which computes the last of `ops`. Raises SpecError."""
    sources = [op for op in ops if op.stored]
    numbers = {op: number for number, op in enumerate((*inputs, *sources))}
    first, steps = len(numbers), list[Any]()

    def add(operator: str, args: Mapping[str, Any]) -> int:
        steps.append([operator, {name: _encoded(each, numbers) for name, each in args.items()}])
        return first + len(steps) - 1

    tensors = _declared(id, [op.stored for op in sources if op.stored], is_loss)
    for op, tensor in zip(sources, tensors, strict=True):
        if op.dtype and op.dtype.is_complex:
            numbers[op] = add("view_as_complex.default", {"self": op})
        elif _name(op.dtype) != tensor["dtype"]:
            numbers[op] = add(CAST, {"self": op, "dtype": op.dtype})
    names = {op: tensor["name"] for op, tensor in zip(sources, tensors, strict=True)}
    # Batch normalization updates its statistics in place.
    updates = {names[op]: numbers[op] for op in sources if op.stored and op.stored.is_updated}
    for op in inputs:
        if op.batch_axis:
            moving = {"self": op, "source": 0, "destination": op.batch_axis}
            numbers[op] = add("movedim.int", moving)
    for op in ops:
        if op.name == UPDATE:
            updates[names[op.args["buffer"]]] = numbers[op.args["value"]]
        elif op.stored is None:
            numbers[op] = add(op.name, op.explicit_args)
    last = ops[-1]
    if last.batch_axis:
        numbers[last] = add(
            "movedim.int", {"self": last, "source": last.batch_axis, "destination": 0}
        )
    program = {
        "inputs": [{"shape": op.sample, "dtype": _name(op.dtype)} for op in inputs],
        "tensors": tensors,
        "steps": steps,
        "result": numbers[last],
        "shape": last.sample,
        "updates": updates,
        "mixes_samples": _mixes_samples(inputs, ops),
        "outputs": list(outputs),
    }
    try:
        return _text(id, program | _costs(parse_program(_text(id, program)), is_loss))
    except ShapeError as error:
        raise SpecError(f"{id} cannot become an operator graph, as hosts expect {error}") from None
    except ValueError as error:
        raise SpecError(f"hosts cannot compute {id}: {error}") from None


def holding_program(id: str, unused: Sequence[Stored]) -> str:
    """A program that passes on its input, and keeps tensors that the forward does not use."""
    return _text(id, {"inputs": [{}], "tensors": _declared(id, unused, False), "result": 0})


def _text(id: str, program: Mapping[str, Any]) -> str:
    given = {key: each for key, each in program.items() if each or key == "result"}
    text = json.dumps(given, separators=(",", ":"), allow_nan=False)
    if len(text) > PROGRAM_CHARS_MAX:
        raise SpecError(
            f"{id} has over {PROGRAM_CHARS_MAX >> 20} MiB of operators and constants: make large "
            "constants buffers of the model, with register_buffer"
        )
    return text


def _declared(id: str, tensors: Sequence[Stored], is_loss: bool) -> list[dict[str, Any]]:
    """Describes tensors. Those that a state cannot hold are constants, with their data."""
    found: dict[str, dict[str, Any]] = {}
    for stored in tensors:
        value, key = stored.value.detach(), next(iter(stored.keys), CONSTANT_KIND)
        name = wanted = re.sub(r"\W", "_", key.removeprefix(f"{id}."), flags=re.ASCII).lstrip("_")
        while name in found or not name:
            name = f"{wanted}{len(found)}{name[len(wanted) :]}"
        own: dict[str, Any] = {"name": name}
        if stored.keys and not is_loss:
            own |= {"keys": stored.keys} | ({} if stored.is_exported else {"is_exported": False})
        fits = "keys" in own and value.dtype in _IN_STATES and value.numel() > 0
        if fits and (stored.is_parameter or stored.is_updated or value.isfinite().all()):
            own["kind"] = PARAMETER_KIND if stored.is_parameter else BUFFER_KIND
        elif stored.is_updated or (value.is_complex() and "keys" in own and stored.is_exported):
            whose = "a loss has no state" if is_loss else "a state has only float32 and int64"
            raise SpecError(f"{key} cannot be kept, as {whose}: make it such a buffer of the model")
        else:
            value = torch.view_as_real(value) if value.is_complex() else value
            if value.dtype not in (*_IN_STATES, torch.float64):
                value = value.long() if value.dtype == torch.int32 else value.float()
            array = value.numpy()
            data = array.astype(array.dtype.newbyteorder("<")).tobytes()
            own |= {"kind": CONSTANT_KIND, "data": pack_constant(data)}
        found[name] = own | {"shape": list(value.shape), "dtype": _name(value.dtype)}
    return list(found.values())


def _name(dtype: torch.dtype | None) -> str:
    return str(dtype).removeprefix("torch.")


def _encoded(argument: Any, numbers: Mapping[Op, int]) -> Any:
    match argument:
        case Op():
            return {"value": numbers[argument]}
        case Batch(times, plus):
            return {"batch": [times, plus]}
        case ByMode(training, other):
            return {"training": _encoded(training, numbers), "eval": _encoded(other, numbers)}
        case torch.dtype():
            return {"dtype": _name(argument)}
        case float() if not math.isfinite(argument):
            return {"float": str(argument)}
        case list() | tuple():
            return [_encoded(each, numbers) for each in argument]
        case None | int() | float() | str():
            return argument
    raise SpecError(f"an operator graph cannot have the argument {argument!r:.60}: use a tensor")


def _costs(program: Program, is_loss: bool) -> dict[str, int]:
    """A line that bounds the costs of all batch sizes, even if they grow quadratically."""

    def measured(samples: int) -> tuple[int, int]:
        meters = []
        for training in (True, False) if traits_of(program).has_modes else (True,):
            meters.append(CostMeter())
            dry_run(program, training, samples, meters[-1], is_loss=is_loss)
        return max(each.size_bytes for each in meters), max(each.flops for each in meters)

    try:
        small = measured(few := _SMALL_BATCHES[0])
    except ValueError:
        small = measured(few := _SMALL_BATCHES[1])
    costs: dict[str, int] = {}
    for name, low, high in zip(("bytes", "flops"), small, measured(BATCH_MAX), strict=True):
        each = math.ceil((high - low) / (BATCH_MAX - few))
        costs |= {f"sample_{name}": each, f"fixed_{name}": max(0, low - few * each)}
    return costs


def _mixes_samples(inputs: Sequence[Op], ops: Sequence[Op]) -> bool:
    """Whether a sample's result may depend on its batch. In doubt it does."""
    fed = descendants(ops, inputs)
    for op in ops:
        numbers = {name: each for name, each in op.args.items() if name not in ("size", "shape")}
        if op.name == UPDATE or op.mixes_samples:
            return True
        if any(isinstance(each, Batch) for each in leaves(numbers)):
            return True
        if op not in fed:
            continue
        if op.shape is not None and sum(isinstance(each, Batch) for each in op.shape) != 1:
            return True
        if op.function == "batch_norm" and op.args["training"] is not False:
            return True
        x = op.sources[0].dims
        dims = [each for each in leaves([op.args.get("dim"), op.args.get("dims")]) if x]
        along = [x[dim % len(x)] for dim in dims if isinstance(dim, int)]
        moves = op.name in LAYOUT or op.function == "stack"
        if not moves and any(isinstance(each, Batch) for each in along):
            return True
    return False
