"""A VNode's component in torch, for inference. `vnode.training.component` adds training.

Importing this module imports torch, which only compute workers do (`p2pnet.vnode.executor`).
"""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import cast

import torch
from torch import Tensor

from p2pnet.compute.devices import CPU_DEVICE, has_float64, moved, seeded
from p2pnet.compute.gpu_failures import gpu_failure, is_out_of_memory
from p2pnet.compute.layers.buffers import Buffers
from p2pnet.compute.layers.frozen_weights import load_frozen, unfilled
from p2pnet.compute.layers.input_validation import InputValidator, dtype_and_shape
from p2pnet.compute.layers.module_factory import module_factory
from p2pnet.compute.layers.modules import Embedding
from p2pnet.compute.layers.operator_graph import ProgramError, traits_of
from p2pnet.compute.state import BUFFER, PARAM, Expected, to_array, to_tensor
from p2pnet.compute.weights.disk_state import DiskState
from p2pnet.errors import MalformedError, P2PNetError, ResourceError
from p2pnet.graph.catalogue.components import find_component
from p2pnet.graph.catalogue.config import fill
from p2pnet.graph.catalogue.losses_and_optimizers import LOSSES
from p2pnet.graph.catalogue.operator_graphs import program_of
from p2pnet.hops.tensors import Array

# CUDA has no deterministic kernels for these. They have no weights, so the CPU computes them.
_ON_CPU = ("AdaptiveAvgPool1d", "AdaptiveAvgPool2d", "AdaptiveMaxPool2d", "Upsample")
_NOT_DETERMINISTIC = " does not have a deterministic implementation"  # in torch's errors
_RECURRENT = ("LSTM", "GRU")  # with dropout, whose masks only the CPU can repeat
_TORCH_ERRORS = (RuntimeError, MemoryError, IndexError, ValueError, TypeError)
# Held by forward passes that use torch's one random generator, or that change their module.
ALONE = threading.Lock()


def init_seed(seed: int, vnode: str) -> int:
    """The seed for torch's generator before a VNode's module is created.

    It is the first 8 bytes, big-endian and unsigned, of SHA-256 over the network's seed in
    decimal, a zero byte and the VNode's id, in UTF-8. In plain torch:

        torch.manual_seed(init_seed(0, "fc1")); fc1 = torch.nn.Linear(64, 128)
    """
    digest = hashlib.sha256(f"{seed}\0{vnode}".encode()).digest()
    return int.from_bytes(digest[:8], "big")


def draw_seed(seed: int, node: str, step: int, micro_batch: int) -> int:
    """The seed for torch's generator before a forward pass that uses random numbers (Dropout).

    Computed like `init_seed`, from all four arguments separated by zero bytes (architecture.md,
    D11).
    """
    digest = hashlib.sha256(f"{seed}\0{node}\0{step}\0{micro_batch}".encode()).digest()
    return int.from_bytes(digest[:8], "big")


class InferenceComponent:
    """A module from the catalogue on a device, for inference. Not thread-safe.

    Inputs may be anywhere, and results stay on its device. They are row-major as after a hop, since
    later results may depend on the memory layout.

    Args:
        config: torch's keyword arguments; omitted ones have torch's defaults.
        seed: the network's seed. With None, weights are not allocated until `load_frozen`.
        device: a torch device name, such as "cpu" or "cuda:0".
        kernels: whether compiled CPU kernels may be used instead of torch.

    Attributes:
        draws: whether the forward pass uses random numbers in training mode.

    Raises:
        SpecError: an unknown type or an invalid config.
        UsageError: the type needs a feature that is not installed.
        ResourceError: not enough memory.
    """

    def __init__(
        self,
        vnode: str,
        type: str,
        config: Mapping[str, object],
        *,
        seed: int | None,
        device: str = "cpu",
        kernels: bool = True,
    ) -> None:
        keys = LOSSES[type].keys if type in LOSSES else find_component(vnode, type).keys
        self.config = fill(vnode, keys, config)
        self.vnode = vnode
        self.type = type
        self.validator = InputValidator(vnode, type, self.config)
        self.draws = any(self.config.get(key, 0.0) for key in ("p", "dropout"))
        on_cpu = type in _ON_CPU or self.config.get("function") == "cumsum"
        on_cpu |= type in _RECURRENT and self.draws
        traits = traits_of(program_of(self.config)) if "program" in self.config else None
        if traits is not None:
            self.draws = traits.draws
            on_cpu = traits.needs_cpu or (traits.needs_float64 and not has_float64(device))
        self._draws_in_eval = traits is not None and traits.draws_in_eval
        self.device = CPU_DEVICE if on_cpu else torch.device(device)
        self.kernels = kernels and self.device.type == "cpu"
        create = module_factory(type)
        with torch.random.fork_rng(devices=[]), self._memory():
            # Seed only the CPU, where parameters are initialized: torch.manual_seed takes 2 ms, as
            # it records a stack trace for each device type.
            if seed is not None:
                torch.default_generator.manual_seed(init_seed(seed, vnode))
            with unfilled() if seed is None else nullcontext():
                made = create(**self.config)
            self.module = made if seed is None else made.to(self.device)
        self._buffers = Buffers(self.module)
        # whether eval mode changes its output
        self._has_modes = self.draws or (traits.has_modes if traits else bool(self._buffers.own))
        self._params = dict(self.module.named_parameters())

    def infer(
        self,
        inputs: Sequence[Tensor],
        *,
        entry: int = 0,
        forward: Callable[..., Tensor] | None = None,
        position: int = 0,
    ) -> Tensor:
        """Computes the output in eval mode, without autograd.

        Args:
            entry: if above 0, compute the TiedLinear that shares this component's weight.
            forward: called instead of the module, to continue a sequence from a cache.
            position: the number of tokens in that cache.

        Raises:
            MalformedError: inputs that the component does not support.
            ResourceError: not enough memory, or the GPU has failed.
        """
        if torch.is_grad_enabled():
            with torch.no_grad():
                return self.infer(inputs, entry=entry, forward=forward, position=position)
        self.validator.check(inputs, entry=entry, before=position)
        on_device = [moved(tensor, self.device) for tensor in inputs]
        # This runs for every token, where context managers would add noticeable overhead.
        try:
            if self._has_modes:
                with self._evaluating():
                    return self._compute(on_device, entry, forward).contiguous()
            return self._compute(on_device, entry, forward).contiguous()
        except _TORCH_ERRORS as error:
            raise self._translate(error, inputs) from error

    def infer_arrays(self, entry: int, *inputs: Array) -> Array:
        """`infer` on numpy arrays; see `activation`."""
        return activation(self.infer([*map(to_tensor, inputs)], entry=entry))

    def flow(self, inputs: Sequence[Tensor], *, entry: int = 0) -> Tensor:
        """Computes the output in eval mode, within the caller's autograd graph.

        Raises the same errors as `infer`.
        """
        self.validator.check(inputs, entry=entry)
        with torch.enable_grad(), self.translating_errors(inputs), self._evaluating():
            return self._compute([tensor.to(self.device) for tensor in inputs], entry)

    def load_frozen(self, tensors: Mapping[str, Array] | DiskState, *, exact: bool = False) -> None:
        """Loads weights that are never trained; quantized ones stay quantized.

        With `exact`, the component `is_exact`. Its inference has the same bits either way. With a
        `DiskState` it can only train.

        Raises:
            MalformedError: a wrong name, shape or dtype; nothing has changed.
        """
        on_disk = None
        if isinstance(tensors, DiskState):
            on_disk, tensors = tensors, cast(Mapping[str, Array], tensors.tensors)
        self.module = load_frozen(
            self.module, tensors, self._expected(), self.device, self.kernels, exact, on_disk
        )
        self._params = dict(self.module.named_parameters())
        self._buffers = Buffers(self.module)

    def adopt(self, other: InferenceComponent) -> None:
        """Uses the module of a frozen component with the same type, config and weights."""
        self.module, self._params, self._buffers = other.module, other._params, other._buffers
        if any(hasattr(layer, "rows") for layer in self.module.modules()):
            self.kernels = other.kernels  # quantized weights are laid out for them, or not

    @property
    def is_exact(self) -> bool:
        """Whether its weights are held without loss, which training through it needs."""
        return all(getattr(layer, "is_exact", True) for layer in self.module.modules())

    def _expected(self) -> dict[str, Expected]:
        return {name: dtype_and_shape(tensor) for name, tensor in self._weights().items()}

    def _weights(self) -> dict[str, Tensor]:
        params = {PARAM + name: param for name, param in self._params.items()}
        buffers = {BUFFER + name: buffer for name, buffer in self._buffers.own.items()}
        return {**params, **buffers}

    def _compute(
        self, inputs: Sequence[Tensor], entry: int, forward: Callable[..., Tensor] | None = None
    ) -> Tensor:
        if entry:  # quantized embeddings have this method too
            return cast(Embedding, self.module).scores(*inputs)
        return (self.module if forward is None else forward)(*inputs)

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        self.module.eval()
        try:
            if self._draws_in_eval:  # the same noise for every request, on every host
                with ALONE, seeded(init_seed(0, self.vnode), self.device):
                    yield
            else:
                yield
        finally:
            self.module.train()

    @contextmanager
    def translating_errors(self, inputs: Sequence[Tensor]) -> Iterator[None]:
        try:
            yield
        except _TORCH_ERRORS as error:
            raise self._translate(error, inputs) from error

    @contextmanager
    def _memory(self) -> Iterator[None]:
        try:
            yield
        except (RuntimeError, MemoryError) as error:
            if not _no_memory(error) and _NOT_DETERMINISTIC not in str(error):
                raise
            raise self._translate(error, ()) from None

    def _translate(self, error: Exception, inputs: Sequence[Tensor]) -> P2PNetError:
        if _no_memory(error):
            return ResourceError(
                f"there is not enough memory for {self.vnode}: use smaller batches"
            )
        if failure := gpu_failure(error, str(self.device)):
            return failure
        if isinstance(error, ProgramError):
            return MalformedError(f"{self.vnode} {error}")
        if "program" in self.config and _NOT_DETERMINISTIC not in str(error):
            cause = str(error).strip().partition("\n")[0][:200]  # such as an index out of range
            return MalformedError(f"{self.validator.misfit(inputs)}: {cause}")
        operation, found, _ = str(error).partition(_NOT_DETERMINISTIC)
        if found:
            return ResourceError(
                f"{self.vnode} needs {operation[:80]}, which this GPU cannot compute "
                "deterministically: start its host with --device cpu"
            )
        return self.validator.misfit(inputs)


def activation(tensor: Tensor) -> Array:
    """A result as inference passes it on: as an array, but a GPU's tensor stays there.

    `to_array` and `to_tensor` take both.
    """
    return to_array(tensor) if tensor.is_cpu else cast(Array, tensor)


def _no_memory(error: Exception) -> bool:
    if isinstance(error, MemoryError | torch.OutOfMemoryError) or is_out_of_memory(error):
        return True
    # torch has no exception type for this
    return "DefaultCPUAllocator" in str(error)
