"""Lets torch.export capture ordinary code that it would reject, or would get wrong."""

from __future__ import annotations

import inspect
import io
import logging
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import _disable_current_modes

from p2pnet.from_torch.ops import mapped
from p2pnet.from_torch.trial import without_validation
from p2pnet.graph.catalogue.operator_graphs import leaves

_CAUSAL_HINTS = {nn.TransformerEncoder: "is_causal", nn.TransformerDecoder: "tgt_is_causal"}
_READS_VALUES = ("item", "tolist", "__bool__", "__int__", "__index__", "__float__")
_NOT_CONSTANT = ("rand", "bernoulli", "normal", "multinomial", "poisson", "dropout", "empty")


class Traceable(TorchFunctionMode):
    """The context in which an exported wrapper calls the user's code.

    It computes constants whose values Python reads, as in `torch.arange(2, x.ndim).tolist()`. It
    also replaces `tensor.data`, of which torch.export loses track, by `detach()`, and `out=` by a
    copy.
    """

    def __init__(self) -> None:
        super().__init__()
        # by id: the tensor, its count of changes in place, and how to compute it
        self._constants: dict[int, tuple[Tensor, int, Callable[[], Any]]] = {}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = kwargs or {}, getattr(func, "__name__", "")
        if getattr(getattr(func, "__self__", None), "__name__", "") == "data":
            return args[0].detach() if len(args) == 1 else args[0].detach().copy_(args[1])
        if isinstance(out := kwargs.get("out"), Tensor):
            return out.copy_(func(*args, **{key: kwargs[key] for key in kwargs if key != "out"}))
        if name == "lstm" and isinstance(args[1], tuple | list):
            # torch 2.6 traces the last states with one dimension too many.
            output, *states = func(*args, **kwargs)
            return output, *(
                new.reshape(old.shape) for new, old in zip(states, args[1], strict=True)
            )
        tensors = [each for each in leaves((args, kwargs)) if isinstance(each, Tensor)]
        if not all(map(self._is_constant, tensors)) or any(w in name for w in _NOT_CONSTANT):
            return func(*args, **kwargs)
        recipes = {id(each): self._constants[id(each)][2] for each in tensors}

        def compute() -> Any:
            real = mapped((args, kwargs), lambda v: recipes[id(v)]() if id(v) in recipes else v)
            return func(*real[0], **real[1])

        if name in _READS_VALUES:
            with _disable_current_modes(), torch._C.DisableTorchFunction():
                return compute()
        if isinstance(result := func(*args, **kwargs), Tensor):
            self._constants[id(result)] = result, result._version, compute
        for at, each in enumerate(result if isinstance(result, tuple) else ()):
            if isinstance(each, Tensor):
                self._constants[id(each)] = each, each._version, partial(_item, compute, at)
        return result

    def _is_constant(self, tensor: Tensor) -> bool:
        return id(tensor) in self._constants and self._constants[id(tensor)][1] == tensor._version


def _item(compute: Callable[[], Any], at: int) -> Any:
    return compute()[at]


@contextmanager
def exportable(wrapper: nn.Module) -> Iterator[None]:
    """Turns off those of torch's shortcuts and checks that read values, and export's messages."""
    with ExitStack() as stack:
        stack.enter_context(warnings.catch_warnings(action="ignore"))
        fast_path = torch.backends.mha.get_fastpath_enabled()
        stack.callback(torch.backends.mha.set_fastpath_enabled, fast_path)
        torch.backends.mha.set_fastpath_enabled(False)
        stack.enter_context(without_validation())
        stack.callback(logging.disable, logging.root.manager.disable)
        logging.disable(logging.ERROR)
        stack.enter_context(redirect_stderr(io.StringIO()))
        stack.enter_context(torch.enable_grad())
        for module in wrapper.modules():
            if type(module) in _CAUSAL_HINTS:
                stack.enter_context(module.register_forward_pre_hook(_hint, with_kwargs=True))
        yield


def _hint(module: nn.Module, args: Any, kwargs: Any) -> Any:
    """Without a hint, a Transformer compares its mask with the causal one."""
    given = inspect.signature(module.forward).bind(*args, **kwargs)
    name = _CAUSAL_HINTS[type(module)]
    given.arguments[name] = bool(given.arguments.get(name))
    return given.args, given.kwargs
