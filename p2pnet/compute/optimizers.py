"""Optimizers whose results are bit-identical to torch's, Muon, and Coupled Adam for DiLoCo.

They call torch's functional API, because its optimizer classes import its compiler at first use,
which a node never needs (measured: 2.4 s of CPU and 72 MiB).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim.adam import adam
from torch.optim.adamw import adamw
from torch.optim.rmsprop import rmsprop
from torch.optim.sgd import sgd

from p2pnet.compute.newton_schulz import orthogonalize
from p2pnet.graph.catalogue.config import fill
from p2pnet.graph.catalogue.losses_and_optimizers import MUON, find_optimizer
from p2pnet.graph.compiled import ParameterGroup
from p2pnet.graph.settings import EVERYTHING, MATRICES
from p2pnet.log.jobs import NO_TERMS, TrainingTerms

COUPLED_STEP_MAX = 4  # times Adam's step
ADAMW_RMS = 0.2  # of a typical update, to which Muon's are scaled (Liu et al., arXiv 2502.16982)

# torch's functions, with the keys of their per-parameter state in the order of their arguments.
_ADAM = ("exp_avg", "exp_avg_sq", "max_exp_avg_sq", "step")
_KINDS: dict[str, tuple[Callable[..., None], Sequence[str]]] = {
    "RMSprop": (rmsprop, ("square_avg", "grad_avg", "momentum_buffer", "step")),
    "Adam": (adam, _ADAM),
    "AdamW": (adamw, _ADAM),
    MUON: (adamw, _ADAM),  # for all but the hidden matrices
}
_Param = tuple[dict[str, Tensor], Tensor, Tensor]  # its optimizer state, its value, its gradient


class Optimizer:
    """An optimizer for the parameters of one component.

    Args:
        decay: see `Settings`.
        hidden: the parameters that Muon orthogonalizes.
        exact: see `orthogonalize`.
        groups: those of the parameters that have one.

    Attributes:
        state: its tensors by parameter and torch's key; empty before the first step.
        frozen: the parameters that it leaves as they are.

    Raises:
        SpecError: an unknown type, or a config that it does not take.
    """

    def __init__(
        self,
        type: str,
        config: Mapping[str, object],
        decay: str = EVERYTHING,
        hidden: Collection[str] = (),
        *,
        exact: bool = False,
        groups: Mapping[str, ParameterGroup] | None = None,
    ) -> None:
        self.type, self._decay = type, decay
        self._hidden, self._exact = frozenset(hidden if type == MUON else ()), exact
        # numbers and booleans, as in torch's signatures
        self._config: dict[str, Any] = dict(fill("optimizer", find_optimizer(type).keys, config))
        self._own = {name: group.config for name, group in (groups or {}).items()}
        self.frozen = {name for name, group in (groups or {}).items() if not group.trainable}
        self.state: dict[str, dict[str, Tensor]] = {}

    def kept(self, shape: Sequence[int], name: str = "") -> dict[str, tuple[int, ...]]:
        """Returns the shapes of a parameter's float32 optimizer state after the first step."""
        if name in self.frozen:
            return {}
        if name in self._hidden:
            return {"momentum_buffer": tuple(shape)}
        return self._kept(self._own.get(name, self._config), tuple(shape))

    def _kept(
        self, config: Mapping[str, Any], full_shape: tuple[int, ...]
    ) -> dict[str, tuple[int, ...]]:
        match self.type:
            case "SGD":
                names = ["momentum_buffer"] if config["momentum"] else []
            case "RMSprop":
                names = ["square_avg", *(["momentum_buffer"] if config["momentum"] else [])]
                names += ["grad_avg"] if config["centered"] else []
            case _:
                names = ["exp_avg", "exp_avg_sq"]
        return dict.fromkeys(names, full_shape) | ({} if self.type == "SGD" else {"step": ()})

    @torch.no_grad()
    def step(
        self,
        params: Mapping[str, Tensor],
        gradients: Sequence[Tensor],
        terms: TrainingTerms = NO_TERMS,
        step: int = 0,
        *,
        is_fused: bool = False,
    ) -> None:
        """Updates the parameters in place, at the learning rate that `terms` give for `step`.

        Gradients are in the order of the parameters. With `is_fused`, Adam on a CPU takes one call
        for all of them, and its last bits depend on the instruction set.
        """
        usual = terms.optimizer(self._config, step)
        is_coupled = terms.vocabulary and self.type in ("Adam", "AdamW", MUON)
        alike: dict[tuple[tuple[str, Any], ...], list[_Param]] = {}  # by their settings
        for (name, param), gradient in zip(params.items(), gradients, strict=True):
            if name in self.frozen:
                continue
            state = self.state.setdefault(name, {})
            config = self._own_config(name, terms, step) if name in self._own else usual
            if name in self._hidden:
                self._muon_step(state, param, gradient, config)
            elif is_coupled and param.dim() == 2 and len(param) == terms.vocabulary:
                self._coupled_step(state, param, gradient, config)
            else:
                if self._decay == MATRICES and param.dim() < 2:
                    config = config | {"weight_decay": 0.0}
                alike.setdefault(tuple(config.items()), []).append((state, param, gradient))
        for settings, group in alike.items():
            self._group_step(group, dict(settings), is_fused)

    def _own_config(self, name: str, terms: TrainingTerms, step: int) -> dict[str, Any]:
        """A parameter's settings. Under a job's learning rate, the groups keep their ratios."""
        own: Mapping[str, Any] = self._own[name]
        config = terms.optimizer(own, step)
        if terms.lr is not None and self._config["lr"]:
            config["lr"] *= own["lr"] / self._config["lr"]
        return config

    def _group_step(self, group: Sequence[_Param], config: dict[str, Any], is_fused: bool) -> None:
        """Updates one of torch's parameter groups."""
        states = [state for state, _, _ in group]
        given = [param for _, param, _ in group], [gradient for _, _, gradient in group]
        if self.type == "SGD":  # the first gradient becomes the momentum
            momenta = [state.get("momentum_buffer") for state in states]
            sgd(*given, momenta, foreach=False, maximize=False, **config)
            for state, momentum in zip(states, momenta, strict=True):
                state |= {} if momentum is None else {"momentum_buffer": momentum}
            return
        for state, param, _ in group:
            for key in () if state else self._kept(config, tuple(param.shape)):
                state[key] = torch.zeros_like(param) if key != "step" else torch.tensor(0.0)
        if self.type != "RMSprop":
            config["beta1"], config["beta2"] = config.pop("betas")
            config |= {"amsgrad": False, "maximize": False}
            config["fused"] = is_fused and all(param.is_cpu for _, param, _ in group)
        function, keys = _KINDS[self.type]
        columns = [[state[key] for state in states if key in state] for key in keys]
        # Only CUDA has kernels that update several tensors in one launch. SGD does without them,
        # because with Nesterov momentum they overwrite the gradients.
        foreach = all(param.is_cuda for _, param, _ in group)
        function(*given, *columns, foreach=foreach, **config)

    def _muon_step(
        self, state: dict[str, Tensor], param: Tensor, gradient: Tensor, config: Mapping[str, Any]
    ) -> None:
        """Orthogonalized Nesterov momentum, as torch.optim.Muon with `match_rms_adamw`."""
        beta, lr = config["betas"][0], config["lr"]
        if not state:
            state["momentum_buffer"] = torch.zeros_like(param)
        momentum = state["momentum_buffer"].lerp_(gradient, 1 - beta)
        update = orthogonalize(gradient.lerp(momentum, beta).flatten(1), exact=self._exact)
        param.mul_(1 - lr * config["weight_decay"])
        scale = ADAMW_RMS * math.sqrt(max(update.shape))
        param.sub_(update.reshape(param.shape), alpha=lr * scale)

    def _coupled_step(
        self, state: dict[str, Tensor], param: Tensor, gradient: Tensor, config: Mapping[str, Any]
    ) -> None:
        """Coupled Adam (arXiv 2502.08441): all rows use the mean of their second moments.

        An optimizer that was reset has not seen most tokens yet. In Adam their tiny gradients would
        become full steps, which averaging over peers does not cancel. A frequent token's step is
        limited, because it would grow with the vocabulary.
        """
        (beta1, beta2), lr = config["betas"], config["lr"]
        if not state:
            state["exp_avg"], state["step"] = torch.zeros_like(param), torch.tensor(0.0)
            state["exp_avg_sq"] = torch.zeros_like(param)
        if self.type != "Adam":
            param.mul_(1 - lr * config["weight_decay"])
        elif config["weight_decay"]:
            gradient = gradient.add(param, alpha=config["weight_decay"])
        steps = float(state["step"].add_(1))
        state["exp_avg"].lerp_(gradient, 1 - beta1)
        squares = state["exp_avg_sq"].mul_(beta2).addcmul_(gradient, gradient, value=1 - beta2)
        scale = (squares / COUPLED_STEP_MAX**2).clamp_(min=squares.mean(dim=0))
        scale.div_(1 - beta2**steps).sqrt_().add_(config["eps"])
        param.addcdiv_(state["exp_avg"], scale, value=-lr / (1 - beta1**steps))


def gradient_squares(gradients: Sequence[Tensor]) -> list[float]:
    """The square of each gradient's norm, which torch computes in float32.

    The root of their sum is the global norm of torch.nn.utils.clip_grad_norm_.
    """
    if not gradients:
        return []
    norms = torch.stack([torch.linalg.vector_norm(gradient) for gradient in gradients])
    return [norm * norm for norm in norms.tolist()]


def clip_scale(norm: float, clip_norm: float) -> float:
    """The factor of torch.nn.utils.clip_grad_norm_, computed in float32 as there."""
    total = torch.tensor(norm, dtype=torch.float32)
    return float(torch.clamp(clip_norm / (total + 1e-6), max=1.0))
