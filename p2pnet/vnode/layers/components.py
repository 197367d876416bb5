"""One VNode's component in torch: forward and backward pass, optimizer step, state.

A backward pass uses only the component's own parameters, the inputs that it cached and the
gradients that arrive: inputs are detached, so no autograd graph spans several components. The
parameters' gradients are *held*, and change nothing until `apply` (DESIGN D11).

Importing this module imports torch: only the compute thread does (`p2pnet.vnode.executor`).
"""

from __future__ import annotations

import hashlib
import math
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pnet.errors import MalformedError, P2PNetError, ResourceError
from p2pnet.features.language.inference.graph_capture import Dispatch
from p2pnet.features.language.layers.kv_cache import KVCache, KVCacheBatch
from p2pnet.features.language.layers.quantized import QuantizedEmbedding
from p2pnet.features.language.layers.quantized_kernels import KernelEmbedding, has_kernels
from p2pnet.graph.catalogue.components import LOCAL_HEAD, LOSSES, find_component
from p2pnet.graph.catalogue.config import fill
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.catalogue.shapes import as_int
from p2pnet.hops.tensors import Array
from p2pnet.log.jobs import NO_TERMS, TrainingTerms
from p2pnet.vnode.layers.buffers import Buffers
from p2pnet.vnode.layers.frozen_weights import filled, unfilled
from p2pnet.vnode.layers.modules import MODULES, Embedding, Inputs, LocalHead, dtype_and_shape
from p2pnet.vnode.state import BUFFER, OPTIMIZER, PARAM, Expected, check_state, to_array, to_tensor
from p2pnet.vnode.training.optimizers import Optimizer, clip_scale
from p2pnet.vnode.training.step_events import Metrics

if TYPE_CHECKING:
    from p2pnet.features.language.inference.kernel_layers import KernelForward

# Components whose forward takes caches: causal attention, positions, and what has a state.
CACHED = (
    "PositionalEmbedding", "MultiheadAttention", "ScaledDotProductAttention", "RotaryAttention",
    "SharedKVAttention", "GatedDeltaNet", "LSTM", "GRU",
)  # fmt: skip
# CUDA has no deterministic kernels for these. They have no weights, so the CPU computes them.
_ON_CPU = ("AdaptiveAvgPool1d", "AdaptiveAvgPool2d", "AdaptiveMaxPool2d", "Upsample")
_NOT_DETERMINISTIC = " does not have a deterministic implementation"  # in torch's errors
_CPU = torch.device("cpu")
_TORCH_ERRORS = (RuntimeError, MemoryError, IndexError, ValueError, TypeError)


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

    Computed like `init_seed`, from all four arguments with zero bytes between (DESIGN D11).
    """
    digest = hashlib.sha256(f"{seed}\0{node}\0{step}\0{micro_batch}".encode()).digest()
    return int.from_bytes(digest[:8], "big")


@dataclass(slots=True)
class _Pass:
    """What a forward pass keeps for its backward pass: this component's autograd graph."""

    leaves: list[Tensor]
    output: Tensor
    params: list[Tensor]  # those that the forward pass used
    statistics: list[Tensor]  # see `Component`


class Component:
    """A module of the closed catalogue with its optimizer. Not thread-safe.

    Tensors are passed and returned in CPU memory, whatever the device.

    Args:
        config, optimizer_config: torch's keyword arguments; the rest have torch's defaults.
        optimizer: one of `OPTIMIZERS`; ignored by a component without parameters.
        device: torch's name of the device to compute on: "cpu", "cuda:0".
        stash: keep the weights of so many steps for later forward passes, and those of a forward
            pass until its backward pass.
        spread: into how many micro-batches a step is divided, if several hosts compute them.
            Then a batch normalisation returns each one's statistics like a further gradient, and
            the step's sum has all of them: `apply` updates the running ones in their order.

        frozen: its weights are never trained, and it has no state but them.
        seed: None: a frozen component has no weights until `load`, which may keep them packed.
        kernels: on a CPU it may use `p2pnet.features.language.kernels`.

    Attributes:
        is_loss: it takes "y" and returns one number, from which the backward pass starts.
        draws: its forward pass uses random numbers.
        bound: an upper bound of the parameters' gradients in the last backward pass; infinity
            or NaN if only checking all of them can tell.

    Raises:
        SpecError: an unknown type, or a config that it does not take.
        ResourceError: not enough memory.
    """

    def __init__(
        self,
        vnode: str,
        type: str,
        config: Mapping[str, object],
        *,
        seed: int | None,
        optimizer: str = "SGD",
        optimizer_config: Mapping[str, object] | None = None,
        device: str = "cpu",
        stash: int = 0,
        spread: int = 0,
        frozen: bool = False,
        kernels: bool = True,
    ) -> None:
        kind = None if type in LOSSES else find_component(vnode, type)
        keys = LOSSES[type].keys if kind is None else kind.keys
        self._config = fill(vnode, keys, config)
        self.vnode = vnode
        self.type = type
        self._given = Inputs(vnode, type, self._config)
        self.is_loss = type in LOSSES or type == LOCAL_HEAD
        self.bound = math.inf
        self._blind = kind is not None and kind.blind
        self.draws = any(self._config.get(key, 0.0) for key in ("p", "dropout"))
        on_cpu = type in _ON_CPU or self._config.get("function") == "cumsum"
        self._device = _CPU if on_cpu else torch.device(device)
        self._stash = 0 if frozen else stash
        self._older: deque[dict[str, Tensor]] = deque(maxlen=self._stash)  # newest last
        with torch.random.fork_rng(devices=[]), self._memory():
            # Of the CPU alone, where parameters are drawn: torch.manual_seed takes 2 ms, as it
            # notes for each kind of device where it was called.
            if seed is not None:
                torch.default_generator.manual_seed(init_seed(seed, vnode))
            with unfilled() if seed is None else nullcontext():
                made = MODULES[type](**self._config)
            self._module = made if seed is None else made.to(self._device)
        self._frozen = frozen
        self._kernels = kernels
        self._module.requires_grad_(not frozen)
        # Its forward pass differs between training and inference.
        self._buffers = Buffers(self._module, 0 if frozen else spread)
        self._has_modes = self.draws or bool(self._buffers.own)
        self._params = dict(self._module.named_parameters())
        self._optimizer = Optimizer(optimizer, optimizer_config or {})
        self._passes: dict[Hashable, _Pass] = {}
        self._lean: KernelForward | None = None

    @property
    def params(self) -> Mapping[str, Tensor]:
        """What is trained, by torch's names, in torch's order, which the gradients follow."""
        return {} if self._frozen else self._params

    @property
    def holds(self) -> bool:
        """Whether a step leaves something to apply."""
        return bool(self.params) or self._buffers.spread > 0

    @property
    def held_like(self) -> list[Tensor]:
        """Tensors with the shapes of what `backward` returns for parameters and statistics."""
        like = [param.detach() for param in self.params.values()]
        if self._buffers.spread:
            like.append(self._buffers.no_statistics())
        return like

    def infer(
        self, inputs: Sequence[Tensor], *, entry: int = 0, caches: KVCacheBatch | None = None
    ) -> Tensor:
        """The output in torch's eval mode; nothing is kept for a backward pass.

        With `caches` from `new_cache`, the inputs are the next parts of their sequences. Raises
        the same errors as `forward`.
        """
        if torch.is_grad_enabled():
            with torch.no_grad():
                return self.infer(inputs, entry=entry, caches=caches)
        self._given.check(inputs, entry=entry, before=caches.tokens if caches else 0)
        here = inputs if self._device == _CPU else [it.to(self._device) for it in inputs]
        # As this runs for each token, context managers would take a good part of the time.
        try:
            if self._has_modes:
                with self._evaluating():
                    return _sent(self._compute(here, entry, caches))
            return _sent(self._compute(here, entry, caches))
        except _TORCH_ERRORS as error:
            raise self._explained(error, inputs) from error

    def make_lean(self) -> None:
        """Lets `answer` use the CPU kernels, with their last bits; it is frozen."""
        if self._has_kernels():
            from p2pnet.features.language.inference.kernel_layers import kernel_forward

            self._lean = kernel_forward(self._module)

    def answer(
        self, do: Dispatch, inputs: Sequence[Array], entry: int, caches: KVCacheBatch | None
    ) -> Array:
        """`infer` on arrays."""
        if self._lean is not None:
            tensors = [*map(to_tensor, inputs)]
            self._given.check(tensors, entry=entry)
            with self._inputs_fit(tensors):
                if (found := self._lean(do, inputs, caches)) is not None:
                    return found
        return do(partial(self._infer_arrays, entry), *inputs, caches=caches)

    def _infer_arrays(
        self, entry: int, *inputs: Array, caches: KVCacheBatch | None = None
    ) -> Array:
        return to_array(self.infer([*map(to_tensor, inputs)], entry=entry, caches=caches))

    def flow(self, inputs: Sequence[Tensor], *, entry: int = 0) -> Tensor:
        """The output in torch's eval mode, as part of the caller's autograd graph.

        Raises the same errors as `forward`.
        """
        self._given.check(inputs, entry=entry)
        with torch.enable_grad(), self._inputs_fit(inputs), self._evaluating():
            return self._compute([tensor.to(self._device) for tensor in inputs], entry)

    def new_cache(self) -> KVCache | None:
        """A cache for a sequence that arrives in parts; None if the component needs none."""
        both_ways = not self._config.get("causal", True) or any(
            self._config.get(key) for key in ("bidirectional", "ahead")
        )
        if self.type not in CACHED or both_ways:
            return None
        return KVCache()

    def forward(
        self,
        key: Hashable,
        inputs: Sequence[Tensor],
        wants_gradient: Sequence[bool] | None = None,
        *,
        entry: int = 0,
        draw: int = 0,
        micro_batch: int = 0,
        age: int = 0,
    ) -> tuple[Tensor, Metrics | None]:
        """The output in training mode, and the metrics if it is a loss.

        `key` identifies the pass (a step's micro-batch) until its `backward`; a new pass with the
        same key replaces the old one. `wants_gradient` says which inputs need gradients; by
        default all that can have one. An `entry` above 0 uses the component's weight tied to
        another layer. `draw` seeds random numbers. `age`: use the weights of so many steps ago, at
        most `stash`. Changed buffers are *held* too, see `held_buffers`.

        Raises:
            MalformedError: inputs that the component does not support.
            ResourceError: not enough memory.
        """
        self._given.check(inputs, entry=entry)
        if not self._frozen:
            self._given.check_learnable(inputs)
        wanted = [False] * len(inputs) if self._blind else wants_gradient or [True] * len(inputs)
        leaves = [
            tensor.detach().to(self._device).requires_grad_(want and tensor.is_floating_point())
            for tensor, want in zip(inputs, wanted, strict=True)
        ]
        statistics: list[Tensor] = []
        if self._frozen and self._buffers.own:  # running statistics stay as they are
            holding = self._evaluating()
        elif self._buffers.spread:
            holding = self._buffers.measuring(micro_batch, statistics)
        else:
            holding = self._buffers.holding()
        older = age > 0 and self._stash > 0
        params = self._older[-age] if older else self.params
        aged = self._aged(params) if older else nullcontext()
        with torch.enable_grad(), self._inputs_fit(inputs), self._drawing(draw), holding, aged:
            if self.is_loss:
                output, metrics = self._loss(*leaves)
            else:
                output, metrics = self._compute(leaves, entry), None
        self._passes[key] = _Pass(leaves, output, list(params.values()), statistics)
        return _sent(output.detach()), metrics

    def backward(
        self, key: Hashable, gradients: Sequence[Tensor], weight: float = 1.0
    ) -> tuple[list[Tensor | None], list[Tensor]]:
        """The gradients of the inputs (None if not wanted) and of all parameters, in order.

        With `spread`, the latter end with the statistics.

        Gradients of the output are summed in the given order. A loss takes none, and starts with
        `weight`, its micro-batch's share of the samples. Nothing is applied.

        Raises:
            MalformedError: a gradient's shape or dtype differs from the output's.
            KeyError: no forward pass with that key.
        """
        done = self._passes[key]
        output = done.output
        for gradient in gradients:
            if gradient.shape != output.shape or gradient.dtype != output.dtype:
                raise MalformedError(
                    f"{self.vnode} got a gradient of {dtype_and_shape(gradient)} "
                    f"for an output of {dtype_and_shape(output)}"
                )
        if self.is_loss:
            total = torch.full_like(output, weight)
        else:
            total = gradients[0]
            for gradient in gradients[1:]:
                total = total + gradient
        targets = [leaf for leaf in done.leaves if leaf.requires_grad] + done.params
        found: list[Tensor] = []
        if targets:
            with self._memory():
                found = list(torch.autograd.grad(output, targets, total.to(self._device)))
        self.bound = self._bound(done, total)
        del self._passes[key]
        rest = iter([_sent(tensor) for tensor in found])
        inputs = [next(rest) if leaf.requires_grad else None for leaf in done.leaves]
        return inputs, [*rest, *done.statistics]

    def _bound(self, done: _Pass, total: Tensor) -> float:
        """Computes `bound`, for a matrix product from the largest values of both matrices."""
        if self.type != "Linear" or self._frozen:
            return math.inf
        rows = total.numel() // total.shape[-1]
        return rows * _largest(total) * max(1.0, _largest(done.leaves[0].detach()))

    def discard(self, key: Hashable) -> None:
        """Drops the pass with that key, if any: it gets no backward pass."""
        self._passes.pop(key, None)

    def discard_if(self, unwanted: Callable[[Any], bool]) -> None:
        """Drops the passes whose key is unwanted."""
        for key in [key for key in self._passes if unwanted(key)]:
            del self._passes[key]

    def held_buffers(self) -> dict[str, Tensor]:
        """Copies of the buffers as changed by forward passes since the last `apply`."""
        return {name: tensor.to(_CPU, copy=True) for name, tensor in self._buffers.held.items()}

    def apply(
        self,
        gradients: Sequence[Tensor],
        *,
        norm: float = 0.0,
        clip_norm: float = 0.0,
        buffers: Mapping[str, Tensor] | None = None,
        terms: TrainingTerms = NO_TERMS,
        step: int = 0,
    ) -> None:
        """Takes one optimizer step with the parameters' gradients, which are in torch's order.

        Without gradients the optimizer does nothing: the VNode did not take part in the step.
        With a `clip_norm` they are scaled as by torch.nn.utils.clip_grad_norm_, for the global
        norm `norm`. `buffers` replace the state's; by default those that are held.
        """
        if self._frozen:
            return
        if self._stash:
            self._older.append(dict(self._params))
        if self._buffers.spread and gradients:
            self._buffers.track(gradients[-1])
            gradients = gradients[:-1]
        if gradients:
            here = [gradient.to(self._device) for gradient in gradients]
            if clip_norm:
                scale = clip_scale(norm, clip_norm)
                here = [gradient * scale for gradient in here]
            if self._stash:
                self._renew()
            self._optimizer.step(self._params, here, terms, step)
        self._buffers.replace(self._buffers.held if buffers is None else buffers)
        if not self._stash:
            self._buffers.held = {}

    def forget(self) -> None:
        """Drops all passes that wait for a backward pass, and the held buffers."""
        self._passes.clear()
        self._buffers.held = {}

    def state(self) -> dict[str, Array]:
        """Copies of parameters, buffers and optimizer state, named as in `p2pnet.vnode.state`."""
        tensors = self._weights()
        for name, kept in self._optimizer.state.items():
            tensors |= {f"{OPTIMIZER}{name}.{key}": tensor for key, tensor in kept.items()}
        return {
            name: np.array(tensor.detach().to(_CPU).numpy()) for name, tensor in tensors.items()
        }

    def load(self, tensors: Mapping[str, Array], step: int, *, may_rest: bool = False) -> None:
        """Loads a state completely, or raises and changes nothing.

        The optimizer's state may be missing, as a whole, only at step 0, or with `may_rest`: the
        VNode may have taken part in no step so far.

        Raises:
            MalformedError: a wrong name, shape, dtype or optimizer step count.
        """
        if self._frozen:
            expected = {name: dtype_and_shape(tensor) for name, tensor in self._weights().items()}
            self._module = filled(self._module, tensors, expected, self._device, self._has_kernels)
            self._params = dict(self._module.named_parameters())
            self._buffers = Buffers(self._module)
            return
        expected = {name: dtype_and_shape(tensor) for name, tensor in self._weights().items()}
        fresh = (step == 0 or may_rest) and not any(name.startswith(OPTIMIZER) for name in tensors)
        kept = [] if fresh else self._kept()
        expected |= {name: Expected("float32", shape) for _, _, name, shape in kept}
        check_state(tensors, expected)
        for _, key, name, _ in kept:
            if key == "step" and not _is_count(float(tensors[name])):
                raise MalformedError(f"a state's {name} is {tensors[name]}, not a number of steps")
        if self._stash:
            self._renew()
            self._older.clear()
        with torch.no_grad():
            for name, tensor in self._weights().items():
                tensor.copy_(torch.from_numpy(np.array(tensors[name])))
        self._optimizer.state = {}
        for param, key, name, _ in kept:
            state = self._optimizer.state.setdefault(param, {})
            kept_tensor = torch.from_numpy(np.array(tensors[name]))
            state[key] = kept_tensor if key == "step" else kept_tensor.to(self._device)
        self.forget()

    def _has_kernels(self) -> bool:
        return self._kernels and self._device.type == "cpu" and has_kernels()

    def _kept(self) -> list[tuple[str, str, str, tuple[int, ...]]]:
        """The optimizer's state tensors: parameter, key, name in a state, shape."""
        return [
            (param, key, f"{OPTIMIZER}{param}.{key}", shape)
            for param, tensor in self._params.items()
            for key, shape in self._optimizer.kept(tensor.shape).items()
        ]

    def _weights(self) -> dict[str, Tensor]:
        params = {PARAM + name: param for name, param in self._params.items()}
        buffers = {BUFFER + name: buffer for name, buffer in self._buffers.own.items()}
        return {**params, **buffers}

    def _compute(
        self, inputs: Sequence[Tensor], entry: int, caches: KVCacheBatch | None = None
    ) -> Tensor:
        output: Tensor
        if entry:
            assert isinstance(self._module, Embedding | KernelEmbedding | QuantizedEmbedding)
            output = self._module.scores(*inputs)
        elif caches is not None:
            output = self._module(*inputs, caches=caches)
        else:
            output = self._module(*inputs)
        return output

    def _loss(self, given: Tensor, target: Tensor) -> tuple[Tensor, Metrics]:
        """The loss and its metrics; for classes, with the number of correct answers."""
        prediction, measure = given, self._module
        if isinstance(self._module, LocalHead):
            prediction, measure = self._module.predict(given, target), self._module.loss
        loss: Tensor = measure(prediction, target)
        value = float(loss.detach())
        if target.is_floating_point():
            return loss, Metrics(value, 0, len(target))
        guess = prediction.detach().argmax(dim=as_int(self._config["class_dim"]))
        answers = int((target != as_int(self._config.get("ignore_index", IGNORED))).sum())
        return loss, Metrics(value, int((guess == target).sum()), max(1, answers))

    def _renew(self) -> None:
        """Copies the parameters, so that in-place steps do not change those of earlier passes."""
        for name, param in self._params.items():
            self._params[name] = nn.Parameter(param.detach().clone())
        self._use(self._params)

    def _use(self, params: Mapping[str, Tensor]) -> None:
        for name, param in params.items():
            path, _, last = name.rpartition(".")
            setattr(self._module.get_submodule(path), last, param)

    @contextmanager
    def _aged(self, params: Mapping[str, Tensor]) -> Iterator[None]:
        """Lets a forward pass use other parameters."""
        try:
            self._use(params)
            yield
        finally:
            self._use(self._params)

    @contextmanager
    def _drawing(self, draw: int) -> Iterator[None]:
        if not self.draws:
            yield
            return
        devices = [] if self._device.type == "cpu" else [self._device]
        with torch.random.fork_rng(devices=devices):
            (torch.manual_seed if devices else torch.default_generator.manual_seed)(draw)
            yield

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        self._module.eval()
        try:
            yield
        finally:
            self._module.train()

    @contextmanager
    def _inputs_fit(self, inputs: Sequence[Tensor]) -> Iterator[None]:
        try:
            yield
        except _TORCH_ERRORS as error:
            raise self._explained(error, inputs) from error

    @contextmanager
    def _memory(self) -> Iterator[None]:
        try:
            yield
        except (RuntimeError, MemoryError) as error:
            if not _no_memory(error) and _NOT_DETERMINISTIC not in str(error):
                raise
            raise self._explained(error, ()) from None

    def _explained(self, error: Exception, inputs: Sequence[Tensor]) -> P2PNetError:
        """What an error of torch means."""
        if _no_memory(error):
            return ResourceError(
                f"there is not enough memory for {self.vnode}: use smaller batches"
            )
        operation, found, _ = str(error).partition(_NOT_DETERMINISTIC)
        if found:
            return ResourceError(
                f"{self.vnode} needs {operation[:80]}, which this GPU cannot compute "
                "deterministically: start its host with --device cpu"
            )
        return self._given.misfit(inputs)


def _largest(tensor: Tensor) -> float:
    """The largest absolute value; NaN if there is a NaN."""
    low, high = (float(end) for end in torch.aminmax(tensor))
    return high if math.isnan(low) else max(-low, high)


def _sent(tensor: Tensor) -> Tensor:
    """The tensor as a receiver has it: row-major, since results may depend on the layout."""
    return tensor.contiguous() if tensor.is_cpu else tensor.to(_CPU).contiguous()


def _is_count(value: float) -> bool:
    return math.isfinite(value) and value >= 0 and value.is_integer()


def _no_memory(error: Exception) -> bool:
    if isinstance(error, MemoryError | torch.OutOfMemoryError):
        return True
    # torch has no exception type for this
    return "DefaultCPUAllocator" in str(error)
