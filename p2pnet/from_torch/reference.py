"""What a module computes in plain torch: the reference for checking its conversion."""

from __future__ import annotations

import pickle
import random
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from p2pnet.errors import SpecError
from p2pnet.from_torch.random_batches import Batch, SameNoise
from p2pnet.from_torch.torch_optimizer import UserOptimizer
from p2pnet.from_torch.trial import backward_nodes, failure, random_states_kept
from p2pnet.graph.catalogue.losses_and_optimizers import MUON

# Of each tensor, only so many values locate a difference, or go through torch's optimizer.
SAMPLE = 4096
_PERTURBATION = 1e-6  # relative: about eight times float32's rounding
_NO_CODE = "hosts cannot call Python code"
_SCALE_GRADIENT = "to scale a gradient by k, write k * x + (1 - k) * x.detach()"

# Takes a module, a batch, and whether to train. Returns the loss, or else the prediction.
Call = Callable[[nn.Module, Batch, bool], Tensor]


@dataclass
class Results:
    """What a pass computes. Weights and layers have their names in torch.

    Attributes:
        output: the loss, or in inference the prediction.
        layers: the shape and the first values of each layer's output, in order.
    """

    output: Tensor
    layers: dict[str, tuple[torch.Size, Tensor]]
    gradients: dict[str, Tensor] = field(default_factory=dict)
    buffers: dict[str, Tensor] = field(default_factory=dict)


def sample(tensor: Tensor) -> Tensor:
    """A copy of a tensor's first values."""
    return tensor.detach().reshape(-1)[:SAMPLE].clone()


def check_no_gradient_hooks(model: nn.Module) -> None:
    """Raises SpecError for them. A copy lacks some, and others act only on unusual gradients."""
    for name, layer in model.named_modules():
        if layer._backward_hooks or layer._backward_pre_hooks:
            where = f"layer {name}" if name else "the model"
            raise SpecError(f"{where} has a backward hook, but {_NO_CODE}: {_SCALE_GRADIENT}")
    for name, weight in model.named_parameters():
        if weight._backward_hooks or getattr(weight, "_post_accumulate_grad_hooks", None):
            raise SpecError(f"{name} has a gradient hook, but {_NO_CODE}: {_SCALE_GRADIENT}")


class Reference:
    """Runs a copy of the user's module, which it owns.

    Args:
        originals: the user's own model, and "loss" if that is a module or a method of one.

    Attributes:
        failure: why the last pass had no results.
    """

    def __init__(
        self,
        module: nn.Module,
        call: Call,
        optimizer: UserOptimizer,
        originals: Mapping[str, nn.Module],
    ) -> None:
        self.module, self._call, self._originals = module, call, originals
        self.failure, self._perturbs = "", False
        self._modes = {layer: layer.training for layer in module.modules()}
        self._generator = torch.Generator().manual_seed(0)
        self._params = {n: param for n, param in module.named_parameters() if param.requires_grad}
        self._running: list[str] = []  # the layers whose forward has begun
        self._layers: dict[str, tuple[torch.Size, Tensor]] = {}
        for name, layer in module.named_modules():
            layer.register_forward_pre_hook(partial(self._begins, name))
            layer.register_forward_hook(partial(self._ends, name))
        self._samples = {name: sample(param) for name, param in self._params.items()}
        self._optimizer = self._make_optimizer(optimizer)

    def run(self, batch: Batch, seed: int, *, trains: bool) -> Results | None:
        """Computes a pass, and restores the buffers. None if it fails, or is not finite.

        Raises:
            SpecError: a gradient hook, or a loss that reaches the user's own parameters.
        """
        self._running, self._layers = [], {}
        given = {name: tensor.clone() for name, tensor in batch.items()}
        try:
            with self._in_mode(trains), self._keeping_buffers(), SameNoise(seed):
                with _NoTensorHooks(self._running):
                    output = self._call(self.module, given, trains)
                found = Results(output.detach(), self._layers)
                if trains:
                    found.buffers = dict(self.module.named_buffers(remove_duplicate=False))
                    found.gradients = self._gradients(output)
        except SpecError:
            raise
        except Exception as error:  # of the user's code
            self.failure = failure(error)
            return None
        if not all(tensor.isfinite().all() for tensor in (found.output, *found.gradients.values())):
            self.failure = "its loss or a gradient is NaN or infinity"
            return None
        return found

    def activations(self, batch: Batch, *, trains: bool) -> list[Tensor] | None:
        """The `sample` of each layer's output, and of the result. None if the forward fails."""
        self._running, self._layers = [], {}
        given = {name: tensor.clone() for name, tensor in batch.items()}
        with self._in_mode(trains), self._keeping_buffers(), SameNoise(0), torch.no_grad():
            try:
                with _NoTensorHooks(self._running), warnings.catch_warnings(action="ignore"):
                    output = self._call(self.module, given, trains)
            except Exception:  # of the user's code
                return None
        return [*(values for _, values in self._layers.values()), sample(output)]

    def run_perturbed(self, batch: Batch, seed: int, *, trains: bool) -> Results | None:
        """Like `run`, with weights, inputs and layers' outputs that differ as if by rounding."""
        weights = {param: param.data for param in self.module.parameters()}
        try:
            self._perturbs = True
            for param, data in weights.items():
                param.data = self._perturbed(data)
            given = {name: self._perturbed(tensor) for name, tensor in batch.items()}
            return self.run(given, seed, trains=trains)
        finally:
            self._perturbs = False
            for param, data in weights.items():
                param.data = data

    def check_no_python_state(self, batch: Batch) -> None:
        """Raises SpecError if the forward or the loss counts its calls, or draws in Python.

        That may change the results only after many steps. A first pass must have filled caches.
        """
        before, drawn = self._numbers(), self._python_generators()
        self.run(batch, 0, trains=True)
        for (layer, name), value in self._numbers().items():
            if before.get((layer, name), value) != value:
                raise SpecError(
                    f"{name} changes in every step, but {_NO_CODE}: keep it in a "
                    "buffer (register_buffer), and compute with torch"
                )
        if drawn != (drawn := self._python_generators()):
            self.run(batch, 0, trains=True)  # another thread may have drawn them
            if drawn != self._python_generators():
                raise SpecError(
                    "the forward or the loss draws random numbers of Python or numpy, but "
                    f"{_NO_CODE}: draw them with torch, and choose with torch.where"
                )

    def updated(self, gradients: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """The `sample` of each parameter after a step of torch's optimizer with these gradients.

        The optimizers treat all values alike, so this shows as much as whole tensors would.
        """
        for name, param in self._samples.items():
            param.copy_(sample(self._params[name]))
            param.grad = sample(gradients[name]) if name in gradients else None
        if self._optimizer is None:
            return {}
        self._optimizer.step()
        return {
            name: self._samples[name] if name in self._samples else sample(param)
            for name, param in self.module.named_parameters()
        }

    def weights(self) -> dict[str, Tensor]:
        """The parameters and buffers; shared ones under each of their names."""
        return {
            **dict(self.module.named_parameters(remove_duplicate=False)),
            **dict(self.module.named_buffers(remove_duplicate=False)),
        }

    def _make_optimizer(self, given: UserOptimizer) -> torch.optim.Optimizer | None:
        usual = dict(given.usual)
        if (kind := usual.pop("type")) == MUON or not self._samples:  # torch's Muon is another one
            return None
        groups = [{"params": [each], **given.trained[name]} for name, each in self._samples.items()]
        made: torch.optim.Optimizer = getattr(torch.optim, kind)(groups, **usual)
        for name in filter(self._samples.__contains__, given.state):
            made.state[self._samples[name]] = {
                key: sample(kept).cpu() if key != "step" else kept.clone().cpu()
                for key, kept in given.state[name].items()
            }
        return made

    def _gradients(self, loss: Tensor) -> dict[str, Tensor]:
        reached = {node.variable for node in backward_nodes([loss]) if hasattr(node, "variable")}
        for name, param in self._originals[""].named_parameters():
            if param in reached and name in self._params:
                raise SpecError(
                    f"the loss or a hook uses {name} directly: compute that term in the model's "
                    "forward, and return it as a further output"
                )
        params = {name: param for name, param in self._params.items() if param in reached}
        found = torch.autograd.grad(loss, [*params.values()], allow_unused=True) if params else ()
        return {
            n: each.to_dense() for n, each in zip(params, found, strict=True) if each is not None
        }

    def _perturbed(self, tensor: Tensor) -> Tensor:
        """Whole numbers stay, as they may be masks or labels."""
        if not tensor.is_floating_point():
            return tensor
        noise = torch.randn(tensor.shape, generator=self._generator) * _PERTURBATION
        return torch.where(tensor == tensor.round(), tensor, tensor + tensor * noise)

    def _numbers(self) -> dict[tuple[nn.Module, str], object]:
        return {
            (layer, f"{name}.{key}".lstrip(".")): value
            for prefix, module in [("", self.module), *self._originals.items()]
            for name, layer in module.named_modules(prefix=prefix)
            for key, value in vars(layer).items()
            if isinstance(value, int | float) and value == value
        }

    def _python_generators(self) -> bytes:
        """The states of the global generators, and of those that layers hold."""
        kinds = (random.Random, np.random.RandomState, np.random.Generator)
        held = (value for layer in self.module.modules() for value in vars(layer).values())
        own = [value for value in held if type(value) in kinds]
        return pickle.dumps((random.getstate(), np.random.get_state(), own))

    def _begins(self, name: str, *_: object) -> None:
        self._running.append(name)

    def _ends(self, name: str, layer: nn.Module, _: object, output: object) -> object:
        del self._running[-1:]
        if not isinstance(output, Tensor):
            return output
        self._layers.setdefault(name, (output.shape, sample(output)))
        return self._perturbed(output) if self._perturbs and layer._parameters else output

    @contextmanager
    def _in_mode(self, trains: bool) -> Iterator[None]:
        if not trains:
            self.module.eval()
        try:
            with torch.set_grad_enabled(trains):
                yield
        finally:
            for layer, mode in self._modes.items():
                layer.training = mode

    @contextmanager
    def _keeping_buffers(self) -> Iterator[None]:
        """Gives the block copies of the buffers."""
        kept = {layer: dict(layer._buffers) for layer in self.module.modules()}
        copies: dict[Any, Tensor] = {buffer: buffer.clone() for buffer in self.module.buffers()}
        try:
            for layer, own in kept.items():
                layer._buffers.update({name: copies.get(each) for name, each in own.items()})
            yield
        finally:
            for layer, own in kept.items():
                layer._buffers.update(own)


class _NoTensorHooks(TorchFunctionMode):
    """Raises SpecError if a forward registers a gradient hook.

    Like any mode, it also turns off the inexact fast path of torch's attention in inference.
    """

    def __init__(self, running: list[str]) -> None:
        super().__init__()
        self._running = running

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.register_hook:
            where = f"layer {self._running[-1]}" if any(self._running) else "the forward"
            raise SpecError(f"{where} registers a gradient hook, but {_NO_CODE}: {_SCALE_GRADIENT}")
        return func(*args, **(kwargs or {}))


@contextmanager
def keeping_state(modules: Iterable[nn.Module]) -> Iterator[None]:
    """Restores the random number generators after the block, and these modules' attributes.

    A loss or a hook may reach the user's own module, even if only a copy runs.
    """
    kept = {layer: dict(vars(layer)) for module in modules for layer in module.modules()}
    try:
        with random_states_kept():
            yield
    finally:
        for layer, attributes in kept.items():
            vars(layer).update(attributes)
            for name in vars(layer).keys() - attributes.keys():
                del vars(layer)[name]
