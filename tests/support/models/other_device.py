"""A stand-in for a GPU: tensors on the "meta" device that nevertheless hold values.

Like GPU tensors, they refuse `.numpy()` and operations with CPU tensors (except scalars, indices
and copies). They raise `CudaWouldFail` where torch's documentation says that CUDA fails or is
non-deterministic, and for float64, which Apple's GPUs lack. They draw their own random numbers, and
say nothing about a real GPU's rounding or speed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from unittest import mock

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._mode_utils import no_dispatch
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map

from p2pnet.compute import components, devices
from p2pnet.compute.layers.frozen_weights import unfilled

DEVICE = "meta"
_DEVICE = torch.device(DEVICE)
_aten: Any = torch.ops.aten
# See `torch.use_deterministic_algorithms`.
_NONDETERMINISTIC = (
    "_adaptive_avg_pool2d_backward", "adaptive_max_pool2d_backward", "upsample_linear1d_backward",
    "upsample_bilinear2d_backward", "upsample_bicubic2d_backward", "nll_loss2d_forward", "cumsum",
)  # fmt: skip

# The host waits for their results: a number, or a size.
_READS = ("_local_scalar_dense", "nonzero", "bincount", "equal", "masked_select")

# "copies" between host and device, including such waits; "written bytes" and kernel "launches" on
# the device.
COUNTS = Counter[str]()


class CudaWouldFail(AssertionError):
    """Not a RuntimeError, which components would report as bad input."""


# What torch raises when a card fails, and whether all later calls then fail too.
_CUDA_ERROR: type[Exception] = getattr(torch, "AcceleratorError", RuntimeError)  # since torch 2.8
FAULTS: dict[str, tuple[type[Exception], str, bool]] = {
    "lost": (_CUDA_ERROR, "CUDA error: unspecified launch failure", True),
    "full": (torch.OutOfMemoryError, "CUDA out of memory. Tried to allocate 2.00 MiB", False),
    "lost, in other words": (RuntimeError, "the device has been removed", True),
    "library": (RuntimeError, "cuDNN error: CUDNN_STATUS_EXECUTION_FAILED", False),
}


@dataclass
class Fault:
    """Makes the call with the number `at`, from 0, fail in a way that `FAULTS` names."""

    kind: str = "lost"
    at: int | None = None
    calls: int = 0

    @property
    def has_struck(self) -> bool:
        return self.at is not None and self.calls > self.at

    def call(self) -> None:
        """Counts a call that needs the card, and raises its error."""
        error, message, is_lasting = FAULTS[self.kind]
        fails = self.calls == self.at or (is_lasting and self.has_struck)
        self.calls += 1
        if fails:
            raise error(message)


_faults: list[Fault] = []


@contextmanager
def failing(fault: Fault) -> Iterator[Fault]:
    """Meanwhile, the stand-in has this fault."""
    _faults.append(fault)
    try:
        yield fault
    finally:
        _faults.remove(fault)


def use_card() -> None:
    """Stands for any call that fails if the card does."""
    for fault in _faults:
        fault.call()


class OnDevice(Tensor):
    """A tensor on the stand-in device; `held` has its values."""

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]
    held: Tensor

    def __new__(cls, held: Tensor) -> Any:
        made = cls._make_wrapper_subclass(
            cls, held.shape, held.stride(), held.storage_offset(), dtype=held.dtype, device=_DEVICE
        )
        made.held = held
        return made

    def tolist(self) -> Any:
        return self.cpu().tolist()

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        return _compute(func, args, kwargs or {})


def _held(value: Any) -> Any:
    return value.held if isinstance(value, OnDevice) else value


def _compute(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    tensors = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
    is_used = any(isinstance(tensor, OnDevice) for tensor in tensors)
    if not is_used and kwargs.get("device") != _DEVICE:
        return func(*args, **kwargs)
    if not func.is_view:
        use_card()
    name = func.overloadpacket.__name__
    may_mix = name in ("copy_", "index") or "index_put" in name
    if (
        not may_mix
        and any(tensor.ndim and not isinstance(tensor, OnDevice) for tensor in tensors)
        and is_used
    ):
        raise CudaWouldFail(f"{name}: tensors on two devices")
    if name in _NONDETERMINISTIC:
        raise CudaWouldFail(f"{name} has no deterministic implementation")
    stays = kwargs.get("device") in (None, _DEVICE)
    if kwargs.get("device") == _DEVICE:
        kwargs = {**kwargs, "device": torch.device("cpu")}
    try:
        found = _KERNELS.get(name, func)(*tree_map(_held, args), **tree_map(_held, kwargs))
    except IndexError as error:
        raise CudaWouldFail(f"{name}: a device-side assert ends the context") from error
    made = [leaf for leaf in tree_leaves(found) if isinstance(leaf, Tensor)]
    if stays and any(tensor.dtype == torch.float64 for tensor in made):
        raise CudaWouldFail(f"{name}: Apple's GPUs have no float64")
    given = [each for each in tensors if may_mix or name == "_to_copy"]
    is_upload = any(not isinstance(each, OnDevice) for each in given)
    is_masked = name.startswith("index") and any(each.dtype == torch.bool for each in given)
    COUNTS["copies"] += is_upload or is_masked or name in _READS or not stays
    if stays and not func.is_view and "empty" not in name:
        COUNTS["launches"] += 1
        COUNTS["written bytes"] += sum(tensor.nbytes for tensor in made)
    if func._schema.is_mutable and args and found is _held(args[0]):
        if func is _aten.transpose_.default:  # the wrapper has a shape of its own
            with no_dispatch():
                func(*args)
        return args[0]
    return tree_map(
        lambda value: OnDevice(value) if stays and isinstance(value, Tensor) else value, found
    )


def _int4_layout(pairs: Tensor, tiles: int) -> Tensor:
    """A GPU takes the high nibble first; see torch's `_group_quantize_tensor`."""
    values = torch.stack([pairs >> 4, pairs & 15], -1).flatten(1).int()
    assert values.shape[1] % (16 * tiles) == 0
    return torch._convert_weight_to_int4pack_for_cpu(values, tiles)


_KERNELS: dict[str, Any] = {
    "_convert_weight_to_int4pack": _int4_layout,
    "_weight_int4pack_mm": torch._weight_int4pack_mm_for_cpu,
    "bernoulli_": lambda x, p=0.5: x.copy_(torch.rand(x.shape) > 1 - p),
}


class _Operations(TorchDispatchMode):
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _compute(func, args, kwargs or {})


class _Functions(TorchFunctionMode):
    """Intercepts torch functions before they are dispatched to operators."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        if func is torch.tensor and kwargs.get("device") in (DEVICE, _DEVICE):
            return func(*args, **{**kwargs, "device": "cpu"}).to(_DEVICE)
        if args and isinstance(args[0], OnDevice):
            if func == Tensor.data.__set__:
                args[0].held = args[1].held
            if func is F.dropout and kwargs["training"] and kwargs["p"]:  # fused, as on CUDA
                return torch.native_dropout(args[0], kwargs["p"], True)[0]
            if kwargs.get("enable_gqa"):
                raise CudaWouldFail("in float32, only the math kernel takes enable_gqa")
            if func in (torch.lstm, torch.gru):
                _check_cudnn(is_training=args[6])
        if "has_biases" in kwargs and isinstance(kwargs["input"], OnDevice):  # in an operator graph
            _check_cudnn(is_training=kwargs["train"])
        return func(*args, **kwargs)


def _check_cudnn(*, is_training: bool) -> None:
    if torch.is_grad_enabled() and not is_training and torch.backends.cudnn.enabled:
        raise CudaWouldFail("cudnn RNN backward can only be called in training mode")


@contextmanager
def _really_unfilled() -> Iterator[None]:
    with _disable_current_modes(), unfilled():  # type: ignore[no-untyped-call]
        yield


@contextmanager
def other_device() -> Iterator[None]:
    """Makes `DEVICE` the stand-in device."""
    with mock.patch.object(components, "unfilled", _really_unfilled), _Operations(), _Functions():  # type: ignore[no-untyped-call]
        yield


@contextmanager
def apples_rules() -> Iterator[None]:
    """Makes the stand-in an Apple GPU, whose last bits differ each time.

    As in torch 2.13, its sums by index raise an error if deterministic algorithms are demanded,
    and attention that needs no gradients uses a kernel without dropout (pytorch 184126).
    """
    rng, usual_attention = np.random.default_rng(0), F.scaled_dot_product_attention

    def attention(query: Tensor, key: Tensor, value: Tensor, *args: Any, **kwargs: Any) -> Any:
        has_gradients = torch.is_grad_enabled() and any(
            each.requires_grad for each in (query, key, value)
        )
        if has_gradients or not isinstance(query, OnDevice) or not (len(args) > 1 and args[1]):
            return usual_attention(query, key, value, *args, **kwargs)
        kernel = _aten._scaled_dot_product_attention_math_for_mps
        return kernel(query, key, value, *args, scale=kwargs.get("scale"))[0]

    def refuse_dropout(*args: Any, **kwargs: Any) -> Any:
        raise NotImplementedError("scaled_dot_product_attention for MPS does not support dropout")

    def index_add(*args: Any, **kwargs: Any) -> Any:
        if torch.are_deterministic_algorithms_enabled():
            raise RuntimeError("index_put_with_accumulate_mps is not deterministic")
        return torch.index_add(*args, **kwargs)

    def multiply(left: Tensor, right: Tensor) -> Tensor:
        return torch.mm(left, right) * (1 + rng.uniform(-1e-6, 1e-6))

    with (
        mock.patch.object(devices, "MPS", DEVICE),
        mock.patch.object(F, "scaled_dot_product_attention", attention),
        mock.patch.dict(_KERNELS, index_add=index_add, mm=multiply),
        mock.patch.dict(_KERNELS, _scaled_dot_product_attention_math_for_mps=refuse_dropout),
    ):
        yield
