"""Runs an operator graph (`p2pnet.graph.catalogue.operator_graphs`) as a torch module."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import _disable_current_modes

from p2pnet.base.core import keep_latest
from p2pnet.compute.constants import constant_array
from p2pnet.compute.devices import moved
from p2pnet.compute.layers.operator_costs import CostMeter, check_recurrent
from p2pnet.compute.layers.recurrent import differentiable
from p2pnet.graph.catalogue.operator_graphs import (
    BUFFER_KIND,
    CONSTANT_KIND,
    PARAMETER_KIND,
    Batch,
    ByMode,
    Declared,
    DType,
    Program,
    Step,
    Value,
    draws,
    leaves,
    parse_program,
)
from p2pnet.graph.catalogue.operators import CPU_ONLY, IN_PLACE, ITEM, RANDOM

# Another version of torch may split an operator into other kernels.
COST_FACTOR, COST_SLACK = 2, 1 << 20
_PLANS_KEPT = 32
_META = torch.device("meta")
# On a GPU these are cuDNN's, which draws dropout masks that no other host can repeat.
_RECURRENT = ("lstm.input", "gru.input", "rnn_relu.input", "rnn_tanh.input")
_DOUBLE_PRECISION = ("float64", "complex128")


class ProgramError(ValueError):
    """Why a program is refused, as the rest of a sentence that begins with its VNode."""


@dataclass(frozen=True, slots=True)
class _Call:
    """A step, prepared for one mode, batch size and device."""

    operator: str
    function: Callable[..., Any]
    fixed: dict[str, Any]
    taken: dict[str, Any]  # the arguments that are, or contain, a `Value`
    result: int
    last_uses: tuple[int, ...]  # the values that no later step needs


class OperatorGraph(nn.Module):
    """An operator graph with its parameters and buffers.

    Before its first pass with a batch size, it checks the program's shapes and costs.

    Args:
        class_dim: given only for a loss.

    Raises:
        ProgramError: the program is invalid, or needs more than it declares.
    """

    def __init__(self, program: str, class_dim: int | None = None) -> None:
        super().__init__()
        self.program = parsed = parse_program(program)
        self._is_loss = class_dim is not None
        self._plans: dict[object, list[_Call]] = {}
        self._constants = {
            each.name: torch.from_numpy(constant_array(each))
            for each in parsed.of_kind(CONSTANT_KIND)
        }
        for each in parsed.of_kind(PARAMETER_KIND):
            self._parameters[each.name] = nn.Parameter(nn.init.normal_(_zeros(each), std=0.02))
        for each in parsed.of_kind(BUFFER_KIND):
            self._buffers[each.name] = _zeros(each)

    def forward(self, *inputs: Tensor) -> Tensor:
        program, device = self.program, inputs[0].device
        if program.is_identity:
            return inputs[0].view_as(inputs[0])
        key = self.training, device, *((tensor.shape, tensor.dtype) for tensor in inputs)
        samples: Any = inputs[0].shape[0]
        if isinstance(samples, torch.SymInt):  # it is being exported to ONNX
            plan = _plan(program, self.training, samples, device)
        elif not (plan := self._plans.get(key, [])):
            self._check(inputs)
            plan = _plan(program, self.training, samples, device)
            keep_latest(self._plans, key, plan, _PLANS_KEPT)
        constants = {name: moved(tensor, device) for name, tensor in self._constants.items()}
        tensors: dict[str, Any] = constants | self._parameters | self._buffers
        for name in () if self.training else program.updates:  # a norm may still track statistics
            tensors[name] = tensors[name].clone()
        values = _run(plan, [*inputs, *(tensors[each.name] for each in program.tensors)])
        for name, number in program.updates.items() if self.training else ():
            self._buffers[name] = values[number].detach().clone()
        result: Tensor = values[program.result]
        return result

    def _check(self, inputs: Sequence[Tensor]) -> None:
        program, samples = self.program, len(inputs[0])
        size_bytes = program.fixed_bytes + samples * program.sample_bytes
        flops = program.fixed_flops + samples * program.sample_flops
        meter = CostMeter(COST_FACTOR * size_bytes + COST_SLACK, COST_FACTOR * flops + COST_SLACK)
        try:
            if [each.dtype for each in inputs] != [_dtype(each) for each in program.inputs]:
                raise ValueError("its inputs have other dtypes")
            dry_run(program, self.training, samples, meter, is_loss=self._is_loss)
        except ValueError as error:
            raise ProgramError(f"cannot compute a batch of {samples}: {error}") from None


@dataclass(frozen=True, slots=True)
class Traits:
    """What a program needs of the component that runs it."""

    draws: bool
    draws_in_eval: bool
    has_modes: bool
    needs_cpu: bool
    needs_float64: bool


def traits_of(program: Program) -> Traits:
    steps = program.steps
    in_eval = [_in_mode(steps[n], training=False) for n in _needed(program, training=False)]
    by_mode = (isinstance(each, ByMode) for step in steps for each in step.arguments.values())
    return Traits(
        draws=any(draws(step.operator, step.arguments) for step in steps),
        draws_in_eval=any(draws(step.operator, step.arguments) for step in in_eval),
        has_modes=bool(program.updates) or any(by_mode),
        needs_cpu=any(map(_needs_cpu, steps)),
        needs_float64=any(dtype in _DOUBLE_PRECISION for dtype in _dtypes(program)),
    )


def _needs_cpu(step: Step) -> bool:
    if step.operator in _RECURRENT:
        return draws(step.operator, step.arguments)
    return step.operator in CPU_ONLY or step.operator in RANDOM


def _dtypes(program: Program) -> set[str]:
    """The dtypes that a program declares, or converts to."""
    arguments = (leaf for step in program.steps for leaf in leaves(step.arguments))
    declared = {each.dtype for each in (*program.inputs, *program.tensors)}
    return declared | {each.name for each in arguments if isinstance(each, DType)}


def dry_run(
    program: Program, training: bool, samples: int, meter: CostMeter, *, is_loss: bool
) -> None:
    """Runs a program without data. Raises ValueError if it fails, or returns other shapes."""
    try:
        with _disable_current_modes(), torch.no_grad():
            given = [_zeros(each, samples, device=_META) for each in program.inputs]
            tensors = {each.name: _zeros(each, device=_META) for each in program.tensors}
            plan = _plan(program, training, samples, _META)
            with meter:
                values = _run(plan, [*given, *tensors.values()], check_recurrent)
    except Exception as error:  # torch raises many kinds for wrong arguments
        raise ValueError(str(error).strip().partition("\n")[0][:200]) from None
    shape = () if is_loss else (samples, *program.shape)
    wanted = [(program.result, shape, torch.float32)]
    for name, number in program.updates.items() if training else ():
        wanted.append((number, tensors[name].shape, tensors[name].dtype))
    for number, shape, dtype in wanted:
        found = values[number]
        if not isinstance(found, Tensor) or (found.shape, found.dtype) != (shape, dtype):
            raise ValueError(f"a result is not {dtype}{list(shape)}, as it declares")


def _run(
    plan: Sequence[_Call], given: Sequence[Any], check: Callable[[str, Any], None] | None = None
) -> dict[int, Any]:
    values = dict(enumerate(given))
    for call in plan:
        arguments = call.fixed.copy()
        for name, taken in call.taken.items():
            if type(taken) is Value:
                arguments[name] = values[taken.number]
            else:
                arguments[name] = [values[v.number] if type(v) is Value else v for v in taken]
        if check is not None:
            check(call.operator, arguments)
        values[call.result] = call.function(**arguments)
        for number in call.last_uses:
            del values[number]
    return values


def _plan(program: Program, training: bool, samples: Any, device: torch.device) -> list[_Call]:
    first, plan = len(program.inputs) + len(program.tensors), []
    later = {program.result, *program.updates.values()}
    for number in reversed(_needed(program, training)):
        step = _in_mode(program.steps[number], training)
        function, takes_device = _function(step.operator)
        fixed: dict[str, Any] = {"device": device} if takes_device else {}
        taken: dict[str, Any] = {}
        for name, argument in step.arguments.items():
            (taken if _sources(argument) else fixed)[name] = _resolved(argument, samples)
        last_uses = tuple(set(_sources(taken)) - later)
        later.update(last_uses)
        plan.append(_Call(step.operator, function, fixed, taken, first + number, last_uses))
    return plan[::-1]


def _needed(program: Program, training: bool) -> list[int]:
    """The indexes of the steps that run in a mode."""
    first, found = len(program.inputs) + len(program.tensors), []
    needed = {program.result, *(program.updates.values() if training else ())}
    for number in reversed(range(len(program.steps))):
        if first + number in needed:
            needed.update(_sources(_in_mode(program.steps[number], training).arguments))
            found.append(number)
    return found[::-1]


def _in_mode(step: Step, training: bool) -> Step:
    def chosen(given: Any) -> Any:
        return (given.training if training else given.eval) if isinstance(given, ByMode) else given

    return Step(step.operator, {name: chosen(each) for name, each in step.arguments.items()})


def _sources(argument: Any) -> list[int]:
    return [each.number for each in leaves(argument) if isinstance(each, Value)]


def _resolved(argument: Any, samples: int) -> Any:
    if isinstance(argument, list):
        return [_resolved(item, samples) for item in argument]
    if isinstance(argument, Batch):
        return argument.at(samples)
    return getattr(torch, argument.name) if isinstance(argument, DType) else argument


def overload_of(operator: str) -> Any:
    """torch's operator for a name of the closed list."""
    name, overload = operator.split(".")
    return getattr(getattr(torch.ops.aten, name), overload)


@cache
def _function(operator: str) -> tuple[Callable[..., Any], bool]:
    """An operator's function, and whether it must be told the device."""
    if operator == ITEM:
        return lambda self, index: _results(self)[index], False
    function = overload_of(operator)
    if operator in IN_PLACE:
        return lambda self, **rest: function(self.clone(), **rest), False
    if operator in _RECURRENT:
        return partial(_recurrent, function), False
    return function, any(argument.name == "device" for argument in function._schema.arguments)


def _recurrent(function: Callable[..., Any], **arguments: Any) -> Any:
    with differentiable(arguments["input"], is_training=arguments["train"]):
        return function(**arguments)


def _results(given: object) -> list[Any]:
    if not isinstance(given, list | tuple):
        raise TypeError(f"{ITEM} takes the results of an operator that has several")
    return [*given]


def _dtype(declared: Declared) -> torch.dtype:
    dtype: torch.dtype = getattr(torch, declared.dtype)
    return dtype


def _zeros(declared: Declared, *samples: int, device: torch.device | None = None) -> Tensor:
    return torch.zeros((*samples, *declared.shape), dtype=_dtype(declared), device=device)
