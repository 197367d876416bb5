"""A VNode's component in training: forward and backward pass, optimizer step, state.

A backward pass uses only the component's own parameters, its cached inputs and the incoming
gradients. Inputs are detached, so no autograd graph spans several components. Parameter gradients
are *held* and change nothing until `apply` (architecture.md, D11).

Importing this module imports torch, which only compute workers do (`p2pnet.vnode.executor`).
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pnet.compute.components import ALONE, InferenceComponent
from p2pnet.compute.devices import CPU_DEVICE, moved, seeded
from p2pnet.compute.layers.buffers import Buffers
from p2pnet.compute.layers.input_validation import dtype_and_shape
from p2pnet.compute.layers.modules import LocalHead
from p2pnet.compute.operations.head_loss import head_loss
from p2pnet.compute.optimizers import Optimizer, clip_scale
from p2pnet.compute.packed_forward import forward_packed, forward_tokens
from p2pnet.compute.state import OPTIMIZER, Expected, check_state
from p2pnet.compute.token_weights import TokenWeights
from p2pnet.errors import MalformedError
from p2pnet.graph.catalogue.components import LOCAL_HEAD, find_component
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED, LOSSES
from p2pnet.graph.catalogue.shapes import as_int
from p2pnet.graph.compiled import ParameterGroup
from p2pnet.graph.packed import POSITIONS
from p2pnet.graph.settings import EVERYTHING
from p2pnet.hops.tensors import Array
from p2pnet.log.jobs import NO_TERMS, TrainingTerms
from p2pnet.vnode.training.step_events import Metrics


@dataclass(slots=True)
class _Pass:
    """The autograd graph that a forward pass keeps for its backward pass."""

    leaves: list[Tensor]
    output: Tensor
    params: list[Tensor]  # those that the forward pass used
    statistics: list[Tensor]  # see `Component`


class Component(InferenceComponent):
    """A module from the catalogue with its optimizer.

    Passes with different keys may run in different threads at once, unless it `needs_order`. All
    other methods must run alone.

    Args:
        optimizer: one of `OPTIMIZERS`; ignored by a component without parameters.
        optimizer_config: torch's keyword arguments; omitted ones have torch's defaults.
        decay: see `Settings`.
        groups, hidden: see `Optimizer`.
        exact: see `Optimizer`, which then runs on the CPU: a GPU rounds otherwise.
        stash: weight stashing: how many steps' weights are kept for later forward passes. Those of
            a forward pass are also kept until its backward pass.
        spread: the number of micro-batches per step, if several hosts compute them. Batch
            normalization then returns each one's statistics as an extra gradient, so that the
            step's sum has them all, and `apply` updates the running statistics in order.
        frozen: its weights are never trained, and are its only state.
        packed: it belongs to a packed network.

    Attributes:
        is_loss: it takes "y" and returns a scalar, from which the backward pass starts.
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
        groups: Mapping[str, ParameterGroup] | None = None,
        decay: str = EVERYTHING,
        hidden: Sequence[str] = (),
        exact: bool = False,
        device: str = "cpu",
        stash: int = 0,
        spread: int = 0,
        frozen: bool = False,
        kernels: bool = True,
        packed: bool = False,
    ) -> None:
        super().__init__(vnode, type, config, seed=seed, device=device, kernels=kernels)
        self.is_loss = type in LOSSES or type == LOCAL_HEAD
        self._last = threading.local()
        self._no_gradient = type not in LOSSES and find_component(vnode, type).stops_gradient
        self._frozen, self._packed = frozen, packed
        self._stash = 0 if frozen else stash
        self._older: deque[dict[str, Tensor]] = deque(maxlen=self._stash)  # newest last
        self.module.requires_grad_(not frozen)
        self._buffers = Buffers(self.module, 0 if frozen else spread)
        self._optimizer = Optimizer(
            optimizer, optimizer_config or {}, decay, hidden, exact=exact, groups=groups
        )
        self._optimizer_device = CPU_DEVICE if exact else self.device
        self._passes: dict[Hashable, _Pass] = {}

    @property
    def params(self) -> Mapping[str, Tensor]:
        """The trainable parameters, in torch's order, which is also that of the gradients."""
        return {} if self._frozen else self._params

    @property
    def bound(self) -> float:
        """An upper bound on the parameter gradients of this thread's last backward pass.

        Infinity or NaN if they must all be inspected.
        """
        return getattr(self._last, "bound", math.inf)

    @property
    def needs_order(self) -> bool:
        """Whether a forward pass updates running statistics, or swaps in stashed weights."""
        updates = bool(self._buffers.changing) and not (self._frozen or self._buffers.spread)
        return updates or self._stash > 0

    @property
    def holds(self) -> bool:
        """Whether a step produces gradients or statistics to apply."""
        return bool(self.params) or self._buffers.spread > 0

    @property
    def held_like(self) -> list[Tensor]:
        """Tensors shaped like the gradients and statistics that `backward` returns."""
        like = [param.detach() for param in self.params.values()]
        if self._buffers.spread:
            like.append(self._buffers.no_statistics())
        return like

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
        extra: str = "",
        soft_cap: float = 0.0,
        weights: TokenWeights | None = None,
        shares_prefixes: bool = False,
    ) -> tuple[Tensor, Metrics | None]:
        """Computes the output in training mode, and the metrics if this is a loss.

        Buffer updates are *held* like gradients; see `held_buffers`.

        Args:
            key: identifies the pass until its `backward`; a new pass with this key replaces it.
            wants_gradient: which inputs need gradients; by default all float inputs.
            entry: if above 0, compute the TiedLinear that shares this component's weight.
            draw: the seed for random numbers.
            age: use the weights from this many steps ago, at most `stash`.
            extra, soft_cap: for a pack; see `Operation`.
            weights: for a pack; see `head_loss`.
            shares_prefixes: for a pack; see `forward_packed`.

        Raises:
            MalformedError: inputs that the component does not support.
            ResourceError: not enough memory.
        """
        if not (extra and self.is_loss):
            self.validator.check(inputs[:-1] if extra else inputs, entry=entry)
        if not self._frozen:
            self.validator.check_learnable(inputs)
        wanted = (
            [False] * len(inputs) if self._no_gradient else wants_gradient or [True] * len(inputs)
        )
        # A pack's positions and target stay on the host, which reads them.
        devices = [self.device] * (len(inputs) - 1) + [CPU_DEVICE if extra else self.device]
        leaves = [
            moved(tensor, device).detach().requires_grad_(want and tensor.is_floating_point())
            for tensor, device, want in zip(inputs, devices, wanted, strict=True)
        ]
        statistics: list[Tensor] = []
        if self._frozen and self._buffers.own and not self._buffers.of_program:
            holding = self._evaluating()  # running statistics stay as they are
        elif self._buffers.spread:
            holding = self._buffers.measuring(micro_batch, statistics)
        else:
            holding = self._buffers.holding()
        older = age > 0 and self._stash > 0
        params = self._older[-age] if older else self.params
        aged = self._using_stashed(params) if older else nullcontext()
        with (
            ALONE if self.draws or self._buffers.changing else nullcontext(),
            torch.enable_grad(),
            self.translating_errors(inputs),
            seeded(draw, self.device) if self.draws else nullcontext(),
            holding,
            aged,
        ):
            if self.is_loss:
                output, metrics = _mean_loss(*leaves) if extra else self._loss(*leaves)
            elif extra == POSITIONS:
                # An objective's packs never cross the network either.
                is_local = shares_prefixes or weights is not None
                output = forward_packed(self.module, leaves[:-1], leaves[-1], may_share=is_local)
                metrics = None
            elif extra:
                output = head_loss(self.module, leaves[0], leaves[1], soft_cap, weights)
                metrics = None
            elif self._packed:
                output, metrics = forward_tokens(self.module, leaves), None
            else:
                output, metrics = self._compute(leaves, entry), None
        self._passes[key] = _Pass(leaves, output, list(params.values()), statistics)
        if metrics is not None and not output.is_cpu:  # the host has its value already
            return torch.tensor(metrics.loss), metrics
        return output.detach().contiguous(), metrics

    def backward(
        self, key: Hashable, gradients: Sequence[Tensor], weight: float = 1.0
    ) -> tuple[list[Tensor | None], list[Tensor]]:
        """Returns the gradients of the inputs (None if not needed) and of the parameters.

        With `spread`, the batch statistics follow the parameter gradients. The output's gradients
        are summed in the given order. A loss takes none and starts from `weight`, its micro-batch's
        share of the samples. Nothing is applied.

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
            total = gradients[0].to(self.device)
            for gradient in gradients[1:]:
                total = total + gradient.to(self.device)
        targets = [leaf for leaf in done.leaves if leaf.requires_grad] + done.params
        found: list[Tensor] = []
        if targets and self._buffers.of_program:
            with self.translating_errors(done.leaves):
                found = _gradients_or_zeros(output, targets, total)
        elif targets:
            with self._memory():
                found = list(torch.autograd.grad(output, targets, total))
        self._last.bound = self._bound(done, total)
        del self._passes[key]
        rest = iter([tensor.contiguous() for tensor in found])
        inputs = [next(rest) if leaf.requires_grad else None for leaf in done.leaves]
        frozen = self._optimizer.frozen  # their gradients must not count for clipping
        params = [
            torch.zeros_like(gradient) if name in frozen else gradient
            for name, gradient in zip(self.params, rest, strict=True)
        ]
        return inputs, [*params, *done.statistics]

    def _bound(self, done: _Pass, total: Tensor) -> float:
        """Bounds a Linear's gradients by the largest values of its input and output gradient."""
        is_head_loss = done.leaves[-1].dtype == torch.int64
        if self.type != "Linear" or self._frozen or is_head_loss or not total.is_cpu:
            return math.inf
        rows = total.numel() // total.shape[-1]
        return rows * _largest(total) * max(1.0, _largest(done.leaves[0].detach()))

    def discard(self, key: Hashable) -> None:
        """Drops the forward pass with this key, if any."""
        self._passes.pop(key, None)

    def discard_if(self, unwanted: Callable[[Any], bool]) -> None:
        """Drops the passes whose key is unwanted."""
        for key in [key for key in self._passes if unwanted(key)]:
            del self._passes[key]

    def held_buffers(self) -> dict[str, Tensor]:
        """Copies of the buffers as changed by forward passes since the last `apply`."""
        return {
            name: tensor.to(CPU_DEVICE, copy=True) for name, tensor in self._buffers.held.items()
        }

    def apply(
        self,
        gradients: Sequence[Tensor],
        *,
        norm: float = 0.0,
        clip_norm: float = 0.0,
        buffers: Mapping[str, Tensor] | None = None,
        terms: TrainingTerms = NO_TERMS,
        step: int = 0,
        is_fused: bool = False,
    ) -> None:
        """Takes one optimizer step with the parameter gradients, in torch's order.

        Without gradients the optimizer is skipped, as the VNode did not take part in the step. With
        `clip_norm` they are clipped like torch.nn.utils.clip_grad_norm_ does, for the global norm
        `norm`. `buffers` replace the committed buffers; by default the held ones do. For
        `is_fused`, see `Optimizer.step`.
        """
        if self._frozen:
            return
        if self._stash:
            self._older.append(dict(self._params))
        if self._buffers.spread and gradients:
            self._buffers.track(gradients[-1])
            gradients = gradients[:-1]
        if gradients:
            here = [gradient.to(self._optimizer_device) for gradient in gradients]
            if clip_norm and (scale := clip_scale(norm, clip_norm)) != 1:
                here = [gradient * scale for gradient in here]
            if self._stash:
                self._copy_params()
            params = {name: each.to(self._optimizer_device) for name, each in self._params.items()}
            self._optimizer.step(params, here, terms, step, is_fused=is_fused)
            for name in params if self._optimizer_device != self.device else ():
                self._params[name].detach().copy_(params[name].detach())
        self._buffers.replace(self._buffers.held if buffers is None else buffers)
        if not self._stash:
            self._buffers.held = {}

    def forget(self) -> None:
        """Drops all passes that wait for a backward pass, and the held buffers."""
        self._passes.clear()
        self._buffers.held = {}

    def state(self, *, copy: bool = True) -> dict[str, Array]:
        """Parameters, buffers and optimizer state, named as in `p2pnet.compute.state`.

        Without `copy`, the next step may change the arrays.
        """
        tensors = self._weights()
        for name, kept in self._optimizer.state.items():
            tensors |= {f"{OPTIMIZER}{name}.{key}": tensor for key, tensor in kept.items()}
        return {
            name: tensor.detach().to(CPU_DEVICE, copy=copy).numpy()
            for name, tensor in tensors.items()
        }

    def load(self, tensors: Mapping[str, Array], step: int, *, may_rest: bool = False) -> None:
        """Loads a state atomically.

        The optimizer state may be absent only at step 0, or with `may_rest`, which means that the
        VNode may not have taken part in any step yet.

        Raises:
            MalformedError: a wrong name, shape, dtype or optimizer step count.
        """
        if self._frozen:
            self.load_frozen(tensors, exact=self._packed)
            return
        expected = self._expected()
        fresh = (step == 0 or may_rest) and not any(name.startswith(OPTIMIZER) for name in tensors)
        kept = [] if fresh else self._optimizer_tensors()
        expected |= {name: Expected("float32", shape) for _, _, name, shape in kept}
        check_state(tensors, expected)
        for _, key, name, _ in kept:
            if key == "step" and not _is_count(float(tensors[name])):
                raise MalformedError(f"a state's {name} is {tensors[name]}, not a number of steps")
        if self._stash:
            self._copy_params()
            self._older.clear()
        with torch.no_grad():
            for name, tensor in self._weights().items():
                tensor.copy_(torch.from_numpy(np.array(tensors[name])))
        self._optimizer.state = {}
        for param, key, name, _ in kept:
            state = self._optimizer.state.setdefault(param, {})
            kept_tensor = torch.from_numpy(np.array(tensors[name]))
            state[key] = kept_tensor if key == "step" else kept_tensor.to(self._optimizer_device)
        self.forget()

    def _optimizer_tensors(self) -> list[tuple[str, str, str, tuple[int, ...]]]:
        """The optimizer's state tensors: parameter, key, name in a state, shape."""
        return [
            (param, key, f"{OPTIMIZER}{param}.{key}", shape)
            for param, tensor in self._params.items()
            for key, shape in self._optimizer.kept(tensor.shape, param).items()
        ]

    def _loss(self, given: Tensor, target: Tensor) -> tuple[Tensor, Metrics]:
        """The loss and its metrics, which for classification include the correct count."""
        prediction, measure = given, self.module
        if isinstance(self.module, LocalHead):
            prediction, measure = self.module.predict(given, target), self.module.loss
        loss: Tensor = measure(prediction, target)
        value = float(loss.detach())
        if target.is_floating_point() or not self.config["class_dim"]:
            return loss, Metrics(value, 0, len(target))
        predicted = prediction.detach().argmax(dim=as_int(self.config["class_dim"]))
        targets_count = int((target != as_int(self.config.get("ignore_index", IGNORED))).sum())
        return loss, Metrics(value, int((predicted == target).sum()), max(1, targets_count))

    def _copy_params(self) -> None:
        """Copies the parameters, so that in-place steps do not change those of earlier passes."""
        for name, param in self._params.items():
            self._params[name] = nn.Parameter(param.detach().clone())
        self._use(self._params)

    def _use(self, params: Mapping[str, Tensor]) -> None:
        for name, param in params.items():
            path, _, last = name.rpartition(".")
            setattr(self.module.get_submodule(path), last, param)

    @contextmanager
    def _using_stashed(self, params: Mapping[str, Tensor]) -> Iterator[None]:
        """Makes a forward pass use stashed parameters."""
        try:
            self._use(params)
            yield
        finally:
            self._use(self._params)


def _gradients_or_zeros(output: Tensor, targets: list[Tensor], total: Tensor) -> list[Tensor]:
    """An operator graph may detach any of its inputs and parameters."""
    if not output.requires_grad:
        return [torch.zeros_like(target) for target in targets]
    return list(torch.autograd.grad(output, targets, total, materialize_grads=True))


def _mean_loss(sums: Tensor, target: Tensor) -> tuple[Tensor, Metrics]:
    """The loss of a pack and its metrics, from the output of `head_loss`."""
    if sums.shape != (1, 2):
        raise ValueError("not the output of a head")
    count = int((target != IGNORED).sum())
    total, correct = sums.detach().cpu()[0]
    correct = correct.nan_to_num().clamp(0, count)
    return sums[0, 0] / max(1, count), Metrics(float(total / max(1, count)), int(correct), count)


def _largest(tensor: Tensor) -> float:
    """The largest absolute value; NaN if there is a NaN."""
    low, high = (float(end) for end in torch.aminmax(tensor))
    return high if math.isnan(low) else max(-low, high)


def _is_count(value: float) -> bool:
    return math.isfinite(value) and value >= 0 and value.is_integer()
