"""Traces a model's forward on a small batch.

The forward runs unmodified on real tensors, so any Python code works and shapes are plain integers.
`TorchFunctionMode` reports every operation. Operations that depend on an input, a weight or random
numbers become `Call`s, and the results of all others are constants.
"""

from __future__ import annotations

import copy
import inspect
import itertools
import os
import random
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import zip_longest
from traceback import walk_stack, walk_tb
from types import FrameType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from p2pnet.errors import SpecError
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.settings import TensorSpec

_TORCH = os.path.dirname(torch.__file__) + os.sep
# Candidate batch sizes for tracing. The first that differs from all sample dimensions is used.
_BATCH_SIZES = (5, 7, 11, 13, 17, 19, 23)
# Queries that reveal nothing about a tensor's values.
_SHAPES = (
    "shape", "size", "dim", "ndim", "ndimension", "numel", "nelement", "dtype", "device", "layout",
    "len", "stride", "is_contiguous", "is_floating_point", "is_complex", "is_signed", "names",
    "requires_grad", "is_leaf", "grad_fn", "grad", "element_size", "itemsize", "nbytes", "hash",
    "storage_offset", "data_ptr", "is_nested", "is_sparse", "is_quantized", "is_meta", "is_cpu",
    "is_cuda", "is_mps", "is_xpu", "is_xla", "is_mkldnn", "is_inference", "get_device", "_version",
    "is_conj", "is_neg", "repr", "format", "requires_grad_", "retain_grad", "is_same_size", "type",
    "result_type", "is_tensor", "iter", "_is_view", "_base", "is_ipu", "is_maia", "is_vulkan",
    "is_sparse_csr", "register_hook", "can_cast", "promote_types", "set_grad_enabled",
)  # fmt: skip
# Factory functions that use only the shape of their tensor argument.
_FACTORIES = (
    "new_zeros", "new_ones", "new_full", "new_empty", "new_tensor", "zeros_like", "ones_like",
    "full_like", "empty_like",
)  # fmt: skip


@dataclass(eq=False, slots=True)
class Call:
    """An operation or module that the forward called.

    Attributes:
        kind: "input", "weight", "function", "module", or "item" (an element of another call's
            result).
        name: the function's name without underscores, or the path of the module or weight.
        value: the result for the traced batch.
        args, kwargs: the arguments, with each tensor replaced by the call that produced it.
        path: the module whose forward made the call.
        line: the source location, for messages.
        context: the unsupported torch context (no_grad or autocast) that it ran under, or "".
        is_random: whether it draws random numbers.
        users: how many calls consume the result.
        number: a sequence number that orders calls.
    """

    kind: str
    name: str
    value: Any
    args: tuple[Any, ...] = ()
    kwargs: dict[str, Any] = field(default_factory=dict)
    path: str = ""
    line: str = ""
    context: str = ""
    is_random: bool = False
    users: int = 0
    number: int = field(default_factory=itertools.count().__next__)

    @property
    def sources(self) -> list[Call]:
        """The calls whose results this one consumes."""
        return [value for value in flat((self.args, self.kwargs)) if isinstance(value, Call)]

    @property
    def place(self) -> str:
        """The call's location in the model, for messages."""
        if self.kind == "module":
            return f"layer {self.name}"
        at = f" ({self.line})" if self.line else ""
        return f"{self.name} in {self.path or 'the forward of the model'}{at}"


@dataclass(frozen=True, slots=True)
class Recording:
    """The trace of one forward.

    Attributes:
        model: the copy of the model that ran.
        batch: the traced batch size.
        prediction: the call that produced the forward's result.
        integers: the names of integer inputs.
        changed: the names of buffers that the forward modified.
    """

    model: nn.Module
    batch: int
    prediction: Call
    integers: frozenset[str]
    changed: tuple[str, ...]


class _NeedsIntegerInputs(Exception):
    """The inputs named in `args` reach an Embedding, so tracing must restart with integers."""


def flat(value: Any) -> Iterator[Any]:
    """Yields the leaves of nested tuples, lists, mappings and slices."""
    if isinstance(value, Mapping):
        value = tuple(value.values())
    if isinstance(value, tuple | list):
        for item in value:
            yield from flat(item)
    elif isinstance(value, slice):
        yield from (value.start, value.stop, value.step)
    else:
        yield value


def replaced(value: Any, by: Callable[[Any], Any]) -> Any:
    """Applies `by` to the leaves of nested tuples, lists and mappings."""
    if isinstance(value, Mapping):
        return {key: replaced(item, by) for key, item in value.items()}
    if isinstance(value, tuple | list) and not isinstance(value, torch.Size):
        found = [replaced(item, by) for item in value]
        return found if isinstance(value, list) else tuple(found)
    return by(value)


class _Recorder(TorchFunctionMode):
    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self._producers: dict[int, Call] = {}  # by tensor id
        # by tensor id: the call that modified it in place through a view
        self._stale: dict[int, Call] = {}
        # also keeps tensors alive, so their ids are not reused
        self._by_memory: dict[int, list[Tensor]] = {}
        self._paths: list[str] = [""]
        self._leaf: Call | None = None  # the leaf module that is running, if any
        self._before: dict[int, int] = {}  # the versions of that module's input tensors
        self._rng_fingerprint = _rng_fingerprint()
        self.failed: tuple[BaseException, str] | None = None
        for path, module in model.named_modules():
            module.register_forward_pre_hook(partial(self._entered, path), with_kwargs=True)
            module.register_forward_hook(partial(self._left, path), with_kwargs=True)

    def _entered(self, path: str, module: nn.Module, args: Any, kwargs: Any) -> None:
        """The hook before a module's forward."""
        with torch._C.DisableTorchFunction():
            if self._leaf is None and path and is_leaf(module):
                self._leaf = self._new("module", path, args, kwargs)
                self._before = _versions((args, kwargs))
                self._check_tokens(self._leaf, isinstance(module, nn.Embedding))
            self._paths.append(path)

    def _left(self, path: str, module: nn.Module, args: Any, kwargs: Any, result: Any) -> None:
        """The hook after a module's forward."""
        self._paths.pop()
        if self._leaf is not None and self._leaf.name == path:
            call, self._leaf = self._leaf, None
            with torch._C.DisableTorchFunction():
                self._note_result(call, args, kwargs, result, self._before)

    def add(self, call: Call) -> None:
        """Makes a call the producer of its result, which may be nested: (output, (h, c))."""
        if isinstance(call.value, Tensor):
            self._register(call, call.value)
        elif isinstance(call.value, tuple | list):
            for place, item in enumerate(call.value):
                self.add(Call("item", call.name, item, (call, place), {}, call.path, call.line))

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if self._leaf is not None:
            return func(*args, **kwargs)
        name = _name_of(func)
        if name == "requires_grad =":  # only the weights determine what is trained
            return None
        if name in _FACTORIES:
            return func(*args, **kwargs)
        if name in _SHAPES:
            answer = func(*args, **kwargs)
            if answer is args[0] or not any(isinstance(value, Tensor) for value in flat(answer)):
                return answer
        call = self._new("function", name, args, kwargs)
        if args and isinstance(args[0], nn.Parameter) and _is_in_place(func):
            raise _changed_weight(call)
        is_constant = not any(isinstance(value, Call) for value in flat((call.args, call.kwargs)))
        if not is_constant:
            self._check_tokens(call, name == "embedding")
        rng_state = torch.default_generator.get_state() if is_constant else None
        before = _versions((args, kwargs))
        try:
            result = func(*args, **kwargs)
        except Exception as error:
            self.failed = (error, f"{call.place} fails for {_shapes((args, kwargs))}")
            raise
        if rng_state is not None:
            if torch.equal(rng_state, torch.default_generator.get_state()):
                return result
            call.is_random = True
        if name in ("bool", "contains") and _is_transformers_mask_check():
            return False
        if not any(isinstance(value, Tensor) for value in flat(result)) and name != "setitem":
            raise _depends_on_values(call)
        self._note_result(call, args, kwargs, result, before)
        return result

    def _new(self, kind: str, name: str, args: Any, kwargs: Any) -> Call:
        frame, context = _model_frame(), ""
        line = _line(frame, frame.f_lineno) if frame else ""
        self.check_no_python_rng(line)
        if not torch.is_grad_enabled():
            context = "torch.no_grad(), as an autograd.Function does"
        elif torch.is_autocast_enabled() or torch.is_autocast_enabled("cpu"):
            context = "torch.autocast()"
        call = Call(kind, name, None, path=self._paths[-1], line=line, context=context)
        call.args, call.kwargs = replaced((tuple(args), kwargs), partial(self._source, call))
        return call

    def check_no_python_rng(self, line: str) -> None:
        """Raises SpecError if the forward has drawn random numbers from Python or numpy."""
        if _rng_fingerprint() != self._rng_fingerprint:
            raise SpecError(
                f"the forward draws random numbers with Python or numpy before {line}, but a "
                "network runs a fixed graph: turn that off in the model's settings, or use "
                "torch's Dropout"
            )

    def _source(self, call: Call, value: Any) -> Any:
        """Returns the call that produced a tensor, or the tensor itself if it is a constant."""
        if not isinstance(value, Tensor):
            return value
        if id(value) in self._stale:
            changer = self._stale[id(value)]
            raise SpecError(
                f"{changer.place} changes a tensor in place, and {call.place} uses a view of it "
                "afterwards: use an operation that is not in place"
            )
        if (source := self._producers.get(id(value))) is not None:
            source.users += 1
            return source
        if value.requires_grad and not isinstance(value, nn.Parameter):
            raise SpecError(
                f"{call.place} takes a tensor that was made outside of torch's functions (by "
                "TorchScript, or by an autograd.Function): use torch's own functions"
            )
        return value

    def _note_result(
        self, call: Call, args: Any, kwargs: Any, result: Any, before: Mapping[int, int]
    ) -> None:
        """Records which tensors a call produced, and which it modified in place."""
        given = [value for value in flat((args, kwargs)) if isinstance(value, Tensor)]
        changed = [tensor for tensor in given if tensor._version != before[id(tensor)]]
        for tensor in changed:
            for other in self._by_memory.get(_storage_address(tensor), ()):
                self._stale[id(other)] = call
        if call.name == "setitem":
            result = args[0]
        for tensor in changed:  # from now on, this call is their producer
            self._register(call, tensor)
        call.value = result
        self.add(call)

    def _register(self, call: Call, tensor: Tensor) -> None:
        self._producers[id(tensor)] = call
        self._stale.pop(id(tensor), None)
        kept = self._by_memory.setdefault(_storage_address(tensor), [])
        if not any(other is tensor for other in kept):
            kept.append(tensor)

    def _check_tokens(self, call: Call, embeds: bool) -> None:
        source = next(iter(call.sources), None) if embeds else None
        if source is not None and source.value.is_floating_point():
            inputs = (earlier.name for earlier in ancestors_of(source) if earlier.kind == "input")
            raise _NeedsIntegerInputs(*inputs)

    def producer_of(self, tensor: Tensor) -> Call:
        """Returns the call that produced a tensor, or a "constant" call if there is none."""
        if id(tensor) in self._stale:
            raise SpecError(
                f"{self._stale[id(tensor)].place} changes in place what the forward returns: "
                "return the result of the operation"
            )
        return self._producers.get(id(tensor), Call("constant", "", tensor))


def _depends_on_values(call: Call) -> SpecError:
    """Builds the error for data-dependent control flow."""
    cause = "values of tensors", "use torch.where"
    if any(source.is_random for source in ancestors_of(call)):
        cause = "random numbers", "turn that off in the model's settings (such as layerdrop=0)"
    return SpecError(
        f"{call.place}: the control flow depends on {cause[0]}, but a network runs a fixed graph: "
        f"{cause[1]}"
    )


def first_difference(one: Recording, other: Recording) -> str:
    """Returns where two traces first differ, ignoring random operations, or "" if they agree."""
    pairs = zip_longest(_deterministic_calls(one), _deterministic_calls(other))
    differing = (a or b for a, b in pairs if a is None or b is None or a.name != b.name)
    return next((call.place for call in differing), "")


def _deterministic_calls(recording: Recording) -> list[Call]:
    """Returns the calls that do not involve random numbers."""
    drawn: dict[Call, None] = {}
    found = []
    for call in ancestors_of(recording.prediction):
        sources = call.sources
        if call.is_random or (sources and all(source in drawn for source in sources)):
            drawn[call] = None
        elif "dropout" not in call.name and not any(source in drawn for source in sources):
            found.append(call)
    return found


def _changed_weight(call: Call) -> SpecError:
    source = call.args[0]
    name = source.name if isinstance(source, Call) else "a weight"
    return SpecError(
        f"{call.place} changes {name} in place: a forward must not change weights or buffers"
    )


def ancestors_of(call: Call) -> list[Call]:
    """Returns a call and all its ancestors, in execution order."""
    found = {call: None}
    waiting = [call]
    while waiting:
        for source in waiting.pop().sources:
            if source not in found:
                found[source] = None
                waiting.append(source)
    return sorted(found, key=lambda call: call.number)


def is_leaf(module: nn.Module) -> bool:
    """Whether a module is converted as a whole, to one node or a fixed group, instead of traced."""
    kind = type(module).__name__
    is_known = kind in COMPONENTS or kind in ("TransformerEncoder", "TransformerEncoderLayer")
    return is_known and type(module).__module__.startswith("torch.")


def record(model: nn.Module, inputs: Mapping[str, TensorSpec], *, training: bool) -> Recording:
    """Traces a copy of the model on a small batch of zeros, in training mode or in eval mode.

    Raises:
        SpecError: the forward fails, or does something that a network cannot do. The message has
            the location.
    """
    lengths = {length for spec in inputs.values() for length in spec.shape}
    batch = next((size for size in _BATCH_SIZES if size not in lengths), _BATCH_SIZES[0])
    given = dict(inputs)
    for _ in range(len(inputs) + 1):
        model_copy = copy.deepcopy(model).cpu().train(training)
        try:
            with _preserve_rng_states(), torch.enable_grad():
                return _run(model_copy, given, batch)
        except _NeedsIntegerInputs as wanted:
            given |= {name: TensorSpec(given[name].shape, "int64") for name in wanted.args}
    raise SpecError(f"an input of {type(model).__name__} is used both as numbers and as tokens")


def _run(model_copy: nn.Module, given: Mapping[str, TensorSpec], batch: int) -> Recording:
    recorder = _Recorder(model_copy)
    for name, weight in model_copy.named_parameters():
        recorder.add(Call("weight", name, weight))
    before = {name: buffer._version for name, buffer in model_copy.named_buffers()}
    tensors = {}
    for name, spec in given.items():
        tensor = torch.zeros(batch, *spec.shape, dtype=getattr(torch, spec.dtype))
        # Not an autograd leaf, so that the forward may modify it in place.
        tensors[name] = tensor.requires_grad_().clone() if spec.dtype == "float32" else tensor
        recorder.add(Call("input", name, tensors[name]))
    try:
        with recorder:
            result = model_copy(**tensors)
        recorder.check_no_python_rng("its end")
    except (SpecError, _NeedsIntegerInputs):
        raise
    except Exception as error:
        text = str(error).strip().split("\n")[0][:200] or type(error).__name__
        if recorder.failed is not None and recorder.failed[0] is error:
            raise SpecError(f"{recorder.failed[1]}: {text}") from None
        raise SpecError(_error_text(model_copy, recorder, error, text)) from None
    now = dict(model_copy.named_buffers())
    changed = tuple(name for name, version in before.items() if now[name]._version != version)
    integers = frozenset(name for name, spec in given.items() if spec.dtype == "int64")
    prediction = recorder.producer_of(_prediction(model_copy, result))
    return Recording(model_copy, batch, prediction, integers, changed)


def _prediction(model: nn.Module, result: Any) -> Tensor:
    """Extracts the tensor that a forward returns, preferring `logits` for transformers' outputs."""
    if hasattr(result, "to_tuple") and isinstance(result, Mapping):
        result = result["logits"] if "logits" in result else next(iter(result.values()), None)
    found = [value for value in flat(result) if value is not None]
    if len(found) == 1 and isinstance(found[0], Tensor):
        return found[0]
    raise SpecError(f"the forward of {type(model).__name__} must return one tensor, the prediction")


def _error_text(model_copy: nn.Module, recorder: _Recorder, error: Exception, text: str) -> str:
    """Describes an error that a layer or the forward itself raised."""
    one = recorder._leaf
    if one is not None:
        given = replaced((one.args, one.kwargs), lambda value: getattr(value, "value", value))
        return f"{one.place} fails for {_shapes(given)}: {text}"
    lines = [_line(*place) for place in walk_tb(error.__traceback__) if _is_users(place[0])]
    at = f" ({lines[-1]})" if lines else ""
    return f"the forward of {type(model_copy).__name__} fails for a batch of zeros: {text}{at}"


@contextmanager
def _preserve_rng_states() -> Iterator[None]:
    """Restores the random number generators of Python, numpy and torch after the block."""
    drawn, drawn_by_numpy = random.getstate(), np.random.get_state()
    try:
        with torch.random.fork_rng(devices=[]):
            yield
    finally:
        random.setstate(drawn)
        np.random.set_state(drawn_by_numpy)


def _rng_fingerprint() -> tuple[Any, ...]:
    """Returns a value that changes whenever Python or numpy draws a random number."""
    by_numpy = np.random.get_state(legacy=False)["state"]
    return random.getstate(), by_numpy["pos"], int(by_numpy["key"][0])


def _name_of(function: Any) -> str:
    """Returns the name of a torch function, method or property, without underscores."""
    name = getattr(function, "__name__", type(function).__name__)
    if name in ("__get__", "__set__"):
        whose = getattr(function.__self__, "__name__", name)
        name = f"{whose} =" if name == "__set__" else whose
    return str(name) if name in _SHAPES else str(name).strip("_")


def _versions(given: Any) -> dict[int, int]:
    """Returns each tensor's count of in-place modifications, by tensor id."""
    return {id(value): value._version for value in flat(given) if isinstance(value, Tensor)}


def _is_in_place(function: Any) -> bool:
    """Whether a method modifies its tensor, as x.add_(1) and x[0] = 1 do."""
    name = str(getattr(function, "__name__", ""))
    return name == "__setitem__" or (name.endswith("_") and not name.endswith("__"))


def _model_frame() -> FrameType | None:
    """Returns the innermost stack frame that belongs neither to torch nor to this module."""
    return next((frame for frame, _ in walk_stack(sys._getframe()) if _is_users(frame)), None)


def _line(frame: FrameType, number: int) -> str:
    name = frame.f_code.co_filename.replace("\\", "/").rpartition("/")[2]
    return f"{name}, line {number}"


def _is_transformers_mask_check() -> bool:
    """Whether transformers is testing if it can skip a mask, or should warn about padding.

    It does neither under torch's own tracers, so the test can be answered with False.
    """
    if (frame := _model_frame()) is None:
        return False
    file, asks = frame.f_code.co_filename.replace("\\", "/"), frame.f_code.co_name
    warns = file.endswith("/transformers/modeling_utils.py") and asks.startswith("warn_")
    return warns or file.endswith("/transformers/masking_utils.py")


def _is_users(frame: FrameType) -> bool:
    file = frame.f_code.co_filename
    return file != __file__ and not file.startswith(_TORCH)


def _storage_address(tensor: Tensor) -> int:
    """Returns the address of a tensor's storage, which views share with their base."""
    return tensor.untyped_storage().data_ptr()


def _shapes(values: Any) -> str:
    found = [value for value in flat(values) if isinstance(value, Tensor) and value.ndim]
    shapes = [
        str(list(tensor.shape[1:])) for tensor in found if not isinstance(tensor, nn.Parameter)
    ]
    return f"samples of {' and '.join(shapes[:4])}" if shapes else "its inputs"


def input_names(model: nn.Module) -> list[str]:
    """Returns the forward's arguments without defaults, or the first one if all have defaults."""
    positional = [arg for arg in forward_arguments(model) if arg.kind is not arg.KEYWORD_ONLY]
    required = [arg for arg in positional if arg.default is arg.empty]
    return [arg.name for arg in required or positional[:1]]


def forward_arguments(model: nn.Module) -> list[inspect.Parameter]:
    """Returns all arguments of the forward that may be inputs."""
    arguments = inspect.signature(model.forward).parameters.values()
    return [arg for arg in arguments if arg.kind not in (arg.VAR_KEYWORD, arg.VAR_POSITIONAL)]
