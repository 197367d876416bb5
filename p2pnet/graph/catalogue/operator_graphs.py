"""Operator graphs: VNodes and losses that are small programs of ATen operators. No torch here.

A program is JSON in a node's config. Its values are numbered: first the inputs, then the tensors,
then the result of each step. A step names an operator of the closed list, and its arguments:

    ["mul.Tensor", {"self": {"value": 0}, "other": 0.5}]

An argument is a number, a text, a boolean, null, a list of arguments, or one of:

    {"value": 3}                  an earlier value
    {"batch": [2, -1]}            twice the batch size, less one
    {"dtype": "int64"}
    {"float": "-inf"}
    {"training": A, "eval": B}    either argument, by the mode

A program declares its shapes and costs, so that an orchestrator needs no torch. Hosts verify them
before they compute (`p2pnet.compute.layers.operator_costs`).
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, TypeVar

from p2pnet.graph.catalogue.config import DIMS_MAX, LENGTH_MAX, Config, text
from p2pnet.graph.catalogue.functions import CONSTANT_BYTES_MAX
from p2pnet.graph.catalogue.operators import DROPOUT, OPERATORS, RANDOM
from p2pnet.graph.catalogue.shapes import Shape, ShapeError, Shapes, show

OPERATOR_GRAPH, OPERATOR_LOSS = "OperatorGraph", "OperatorLoss"
PROGRAM_CHARS_MAX = 1 << 20
PROGRAM_KEY = text("program", PROGRAM_CHARS_MAX)
PROGRAM_STEPS_MAX = 8192
TENSORS_MAX = 2048
INPUTS_MAX = 64
LIST_ITEMS_MAX = 1024  # in a list
PARAMETER_KIND, BUFFER_KIND, CONSTANT_KIND = "parameter", "buffer", "constant"
ITEM_BYTES = {"float32": 4, "int64": 8, "float64": 8}  # float64 only for constants
_DTYPES_BY_KIND = {PARAMETER_KIND: ("float32",), CONSTANT_KIND: (*ITEM_BYTES,)}
VALUE_DTYPES = (
    "bool", "uint8", "int8", "int16", "int32", "int64", "float16", "bfloat16", "float32", "float64",
    "complex64", "complex128",
)  # fmt: skip
HOST_ARGUMENTS = ("device", "layout", "pin_memory", "memory_format", "generator", "out")
_NAME = re.compile(
    r"(?!(training|program|is_exact)$)[A-Za-z0-9]\w{0,199}", re.ASCII
)  # of an attribute
_OPERANDS = ("other", "value", "fill_value", "min", "max")  # other integers are sizes
_STRING_CHARS_MAX = 256
_COST_MAX = 2**50

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Value:
    """An argument that is an earlier value."""

    number: int


@dataclass(frozen=True, slots=True)
class Batch:
    """A number that depends on the batch size."""

    times: int | float = 1
    plus: int = 0

    def at(self, samples: int) -> int | float:
        return self.times * samples + self.plus


@dataclass(frozen=True, slots=True)
class DType:
    """An argument that is one of `VALUE_DTYPES`."""

    name: str


@dataclass(frozen=True, slots=True)
class ByMode:
    """An argument that differs between training and eval mode."""

    training: Any
    eval: Any


@dataclass(frozen=True, slots=True)
class Step:
    """One call of an operator, with the arguments by their names in its schema."""

    operator: str
    arguments: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Declared:
    """An input or output, by one sample's shape; or a tensor of the program, by its own.

    Attributes:
        kind: of a tensor. Parameters and buffers are in the VNode's state.
        keys: its names in the torch model.
        is_exported: whether the model's state_dict has those keys.
        data: a constant's bytes; see `pack_constant`.
    """

    shape: Shape
    dtype: str = "float32"
    name: str = ""
    kind: str = ""
    keys: tuple[str, ...] = ()
    is_exported: bool = True
    data: str = ""

    @property
    def size_bytes(self) -> int:
        return math.prod(self.shape) * ITEM_BYTES[self.dtype]


@dataclass(frozen=True, slots=True)
class Program:
    """A parsed operator graph.

    Attributes:
        result: the number of the value that it returns; `shape` is that of one sample of it.
        updates: by a buffer's name, the value that replaces it after a pass in training mode.
        sample_bytes, fixed_bytes: the memory of intermediate values, per sample and besides.
        sample_flops, fixed_flops: likewise, the work of a forward pass.
        mixes_samples: a sample's result may depend on the others in its batch.
        outputs: of a loss whose model has several: those that its first input concatenates.
    """

    inputs: tuple[Declared, ...]
    tensors: tuple[Declared, ...]
    steps: tuple[Step, ...]
    result: int
    shape: Shape
    updates: Mapping[str, int]
    sample_bytes: int
    fixed_bytes: int
    sample_flops: int
    fixed_flops: int
    mixes_samples: bool
    outputs: tuple[Declared, ...]

    @property
    def is_identity(self) -> bool:
        """Whether it only holds tensors, and passes on an input of any shape."""
        return not self.steps and len(self.inputs) == 1 and self.result == 0

    @property
    def updated_values(self) -> int:
        """The size of the buffers that a pass changes."""
        return sum(math.prod(each.shape) for each in self.tensors if each.name in self.updates)

    def uses(self, number: int) -> bool:
        """Whether a step takes this value."""
        return any(Value(number) in leaves(step.arguments) for step in self.steps)

    def of_kind(self, kind: str) -> list[Declared]:
        return [tensor for tensor in self.tensors if tensor.kind == kind]


def draws(operator: str, arguments: Mapping[str, Any]) -> bool:
    """Whether a call may draw random numbers."""
    if operator in DROPOUT:
        return arguments.get("p") != 0 and arguments.get("train") is not False
    return operator in RANDOM or bool(arguments.get("dropout") or arguments.get("dropout_p"))


def leaves(argument: Any) -> Iterator[Any]:
    """Yields what an argument, or a mapping of arguments, consists of in either mode."""
    if isinstance(argument, ByMode):
        argument = (argument.training, argument.eval)
    if isinstance(argument, Mapping | list | tuple):
        for item in argument.values() if isinstance(argument, Mapping) else argument:
            yield from leaves(item)
    else:
        yield argument


# --- the catalogue's rules ---


def program_of(config: Config) -> Program:
    """The program of a node or loss; raises ShapeError."""
    return parse_program(str(config["program"]))


def mixes_samples(config: Config) -> bool:
    """Whether a node is an operator graph in which the samples of a batch may affect each other."""
    return "program" in config and program_of(config).mixes_samples


def output_shape(config: Config, inputs: Shapes) -> Shape:
    program = program_of(config)
    if program.is_identity and len(inputs) == 1:
        return inputs[0]
    shapes = tuple(given.shape for given in program.inputs)
    if inputs != shapes:
        raise ShapeError(f"the shapes that it was exported with, {' and '.join(map(show, shapes))}")
    return program.shape


def parameters(config: Config) -> dict[str, Shape]:
    return {tensor.name: tensor.shape for tensor in program_of(config).of_kind(PARAMETER_KIND)}


def buffers(config: Config) -> dict[str, tuple[Shape, str]]:
    return {each.name: (each.shape, each.dtype) for each in program_of(config).of_kind(BUFFER_KIND)}


def saved_values(config: Config, inputs: Shapes) -> int:
    return program_of(config).sample_bytes // ITEM_BYTES["float32"]


def sample_flops(config: Config, inputs: Shapes, output: Shape) -> int:
    return program_of(config).sample_flops


def scratch_bytes(config: Config) -> int:
    """The memory that a pass needs whatever its batch: constants, and values with gradients."""
    program = program_of(config)
    return 2 * program.fixed_bytes + sum(each.size_bytes for each in program.of_kind(CONSTANT_KIND))


def target_of(config: Config, prediction: Shape) -> tuple[Shape, str]:
    program = program_of(config)
    has_state = any(tensor.kind != CONSTANT_KIND for tensor in program.tensors)
    if len(program.inputs) != 2 or program.shape or has_state:
        raise ShapeError("a program without a state, from a prediction and a target to a number")
    given, target = program.inputs
    output_shape(config, (prediction, target.shape))
    if program.outputs and given.shape != (sum(math.prod(o.shape) for o in program.outputs),):
        raise ShapeError("outputs that add up to the prediction")
    if config["class_dim"]:
        axis = 0 if config["class_dim"] == 1 else len(prediction) - 1
        labels = (*prediction[:axis], *prediction[axis + 1 :])
        if not prediction or (target.shape, target.dtype) != (labels, "int64"):
            raise ShapeError("a target of classes, or class_dim: 0")
    return target.shape, target.dtype


def split_outputs(loss: Config, rows: Any) -> Any:
    """A network's output as its model returns it: one array, or a tuple or dict of several."""
    outputs = program_of(loss).outputs if "program" in loss else ()
    parts, end = [], 0
    for output in outputs:
        start, end = end, end + math.prod(output.shape)
        parts.append(rows[:, start:end].reshape(len(rows), *output.shape))
    if outputs and all(output.name for output in outputs):
        return {output.name: part for output, part in zip(outputs, parts, strict=True)}
    return tuple(parts) if len(parts) > 1 else parts[0] if parts else rows


# --- parsing ---


@lru_cache(maxsize=16)  # each rule asks for it
def parse_program(source: str) -> Program:
    """Parses a program from anybody; raises ShapeError, which says what was expected."""
    try:
        top = json.loads(source)
    except (ValueError, RecursionError):
        raise ShapeError("a program in JSON") from None
    _check_keys(top, Program)
    inputs = tuple(_declared(given) for given in _list(top, "inputs", INPUTS_MAX))
    tensors = tuple(_tensor(given) for given in _list(top, "tensors", TENSORS_MAX))
    if not inputs or len({tensor.name for tensor in tensors}) < len(tensors):
        raise ShapeError("a program with an input, whose tensors have different names")
    first = len(inputs) + len(tensors)
    listed = _list(top, "steps", PROGRAM_STEPS_MAX)
    steps = tuple(_step(given, number) for number, given in enumerate(listed, first))
    last, updates = first + len(steps) - 1, _field(top, "updates", dict, {})
    if not updates.keys() <= {tensor.name for tensor in tensors if tensor.kind == BUFFER_KIND}:
        raise ShapeError("a program that updates only its buffers")
    return Program(
        inputs=inputs,
        tensors=tensors,
        steps=steps,
        result=_whole(top.get("result"), 0, last),
        shape=_shape(top),
        updates={name: _whole(number, 0, last) for name, number in updates.items()},
        sample_bytes=_whole(top.get("sample_bytes", 0), 0, _COST_MAX),
        fixed_bytes=_whole(top.get("fixed_bytes", 0), 0, _COST_MAX),
        sample_flops=_whole(top.get("sample_flops", 0), 0, _COST_MAX),
        fixed_flops=_whole(top.get("fixed_flops", 0), 0, _COST_MAX),
        mixes_samples=_field(top, "mixes_samples", bool, False),
        outputs=tuple(_declared(given) for given in _list(top, "outputs", INPUTS_MAX)),
    )


def _check_keys(given: object, kind: type[Program | Declared]) -> None:
    if not isinstance(given, dict) or not given.keys() <= kind.__dataclass_fields__.keys():
        raise ShapeError(f"a program with mappings of {', '.join(kind.__dataclass_fields__)}")


def _field(given: Mapping[str, Any], key: str, kind: type[T], default: T) -> T:
    value = given.get(key, default)
    if type(value) is not kind:
        raise ShapeError(f"a program whose {key} is of the type {kind.__name__}")
    return value


def _list(given: Mapping[str, Any], key: str, most: int) -> list[Any]:
    items: list[Any] = _field(given, key, list, [])
    if len(items) > most:
        raise ShapeError(f"a program with at most {most} {key}")
    return items


def _whole(given: object, low: int, high: int) -> int:
    if type(given) is not int or not low <= given <= high:
        raise ShapeError(f"a whole number from {low} to {high} in its program, not {given!r:.40}")
    return given


def _text(given: object) -> str:
    if not isinstance(given, str) or len(given) > _STRING_CHARS_MAX or not given.isprintable():
        raise ShapeError(f"a program with texts of at most {_STRING_CHARS_MAX} characters")
    return given


def _shape(given: Mapping[str, Any], least: int = 1) -> Shape:
    return tuple(_whole(length, least, LENGTH_MAX) for length in _list(given, "shape", DIMS_MAX))


def _declared(given: Any) -> Declared:
    _check_keys(given, Declared)
    kind, dtype = _field(given, "kind", str, ""), _field(given, "dtype", str, "float32")
    allowed = _DTYPES_BY_KIND.get(kind, ("float32", "int64"))
    if dtype not in allowed:
        raise ShapeError(f"{' or '.join(allowed)} in its program, not {dtype:.40}")
    return Declared(
        shape=_shape(given, least=0 if kind == CONSTANT_KIND else 1),
        dtype=dtype,
        name=_text(given.get("name", "")),
        kind=kind,
        keys=tuple(map(_text, _list(given, "keys", LIST_ITEMS_MAX))),
        is_exported=_field(given, "is_exported", bool, True),
        data=_field(given, "data", str, ""),
    )


def _tensor(given: Any) -> Declared:
    tensor = _declared(given)
    if tensor.kind not in (PARAMETER_KIND, BUFFER_KIND, CONSTANT_KIND) or not _NAME.fullmatch(
        tensor.name
    ):
        raise ShapeError("a program whose tensors each have a kind, and a name of one word")
    if tensor.kind == CONSTANT_KIND and tensor.size_bytes > CONSTANT_BYTES_MAX:
        raise ShapeError(f"constants of at most {CONSTANT_BYTES_MAX >> 20} MiB")
    return tensor


def _step(given: object, number: int) -> Step:
    match given:
        case [str(operator), dict(arguments)] if operator in OPERATORS:
            if any(name in HOST_ARGUMENTS for name in arguments):
                raise ShapeError(f"a program without the arguments {', '.join(HOST_ARGUMENTS)}")
            parsed = {_text(key): _argument(key, each, number) for key, each in arguments.items()}
            return Step(operator, parsed)
    raise ShapeError(f"a step with an operator that this version knows, not {given!r:.60}")


def _argument(name: str, given: Any, number: int, depth: int = 0) -> Any:
    """Parses the argument `name` of the step whose result is the value `number`."""
    match given:
        case None:
            return None
        case {"training": training, "eval": other} if not depth:
            return ByMode(_argument(name, training, number, 1), _argument(name, other, number, 1))
        case {"dtype": str(dtype)} if dtype in VALUE_DTYPES and name == "dtype":
            return DType(dtype)
        case _ if name == "dtype":  # torch would take a number for any dtype
            pass
        case bool() | float():
            return given
        case int():
            most = 2**63 - 1 if name in _OPERANDS else LENGTH_MAX
            return _whole(given, -most - 1, most)
        case str():
            return _text(given)
        case list() if depth < 2 and len(given) <= LIST_ITEMS_MAX:
            return [_argument(name, item, number, 2) for item in given]
        case {"value": value}:
            return Value(_whole(value, 0, number - 1))
        case {"batch": [int() | float() as times, plus]} if abs(times) <= LENGTH_MAX:
            return Batch(times, _whole(plus, -LENGTH_MAX, LENGTH_MAX))
        case {"float": "inf" | "-inf" | "nan" as special}:
            return float(special)
    raise ShapeError(f"a valid argument for {name:.40} in its program, not {given!r:.60}")
