"""Measures what ATen operators would allocate and compute, by running them on meta tensors.

Meta tensors have shapes but no data, so a host learns an operator graph's costs before it pays
them. Composite operators are measured by the kernels that they call.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from p2pnet.graph.catalogue.operator_graphs import leaves

KERNELS_MAX = 1 << 18  # calls in one pass; a recurrent layer makes a dozen per token
_PRODUCTS = ("mm", "bmm", "addmm", "baddbmm")
_SPLITS = ("unbind", "split", "unsafe_split")
_DIVISIONS = ("div", "floor_divide", "fmod", "remainder")
_GATES = {"lstm.input": 4, "gru.input": 3}


class CostMeter(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Adds up the costs of the operators within it; raises ValueError beyond the limits."""

    def __init__(self, bytes_max: float = math.inf, flops_max: float = math.inf) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.size_bytes = self.flops = self._kernels = 0
        self._bytes_max, self._flops_max = bytes_max, flops_max

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func.overloadpacket.__name__
        self._kernels += _pieces(name, args) if name in _SPLITS else 1
        if self._kernels > KERNELS_MAX:
            raise ValueError(f"it calls more than {KERNELS_MAX} kernels")
        result = func(*args, **(kwargs or {}))
        given = [each for each in leaves((args, kwargs)) if isinstance(each, Tensor)]
        made = [each for each in leaves(result) if isinstance(each, Tensor)]
        is_whole = name in _DIVISIONS and not (made[0].is_floating_point() or made[0].is_complex())
        if is_whole and (isinstance(args[1], Tensor) or args[1] == -1):
            raise ValueError("it divides integers by a tensor, or by -1")  # an overflow is a signal
        values = sum(each.numel() for each in made)
        # A view costs nothing, unless it repeats values, whose gradients then need memory.
        if not func.is_view or values > given[0].numel():
            self.size_bytes += sum(each.numel() * each.element_size() for each in made)
            work = _products(name, args, made[0]) if made else 0
            self.flops += work or max(values, *(each.numel() for each in given), 0)
            if name == "convolution" and made[0].element_size() != 4:  # these unfold their input
                self.size_bytes += work // max(1, len(args[1])) * made[0].element_size()
        if self.size_bytes > self._bytes_max:
            raise ValueError("it needs more memory than it declares")
        if self.flops > self._flops_max:
            raise ValueError("it needs more work than it declares")
        return result


def _pieces(name: str, args: Any) -> int:
    """How many views an operator returns; even without data they take memory."""
    if name == "unbind":
        return int(args[0].shape[args[1] if len(args) > 1 else 0])
    return int(args[0].shape[args[2] if len(args) > 2 else 0] // max(1, args[1]))


def _products(name: str, args: Any, result: Tensor) -> int:
    """The FLOPs of a kernel that reads its inputs many times; 0 for any other."""
    if name in _PRODUCTS:
        return 2 * result.numel() * int(args[1 if "add" in name else 0].shape[-1])
    if name == "convolution":
        is_transposed = args[6]
        return 2 * int(
            (args[0] if is_transposed else result).numel() * math.prod(args[1].shape[1:])
        )
    if name == "_cdist_forward":
        return 3 * result.numel() * int(args[0].shape[-1])
    if name == "_trilinear":
        return 2 * result.numel() * int(math.prod(args[1].shape[1:]))
    if name.startswith(("max_pool", "avg_pool")) and "backward" not in name:
        sides = 3 if "3d" in name else 2
        return result.numel() * int(max(args[1]) ** sides)
    return 0


def check_recurrent(operator: str, given: Mapping[str, Any]) -> None:
    """Raises ValueError for a recurrent layer's wrong shapes, which oneDNN would not notice."""
    if operator not in _GATES:
        return
    x, states, weights = given["input"], [*leaves(given["hx"])], given["params"]
    layers, width = given["num_layers"] * (1 + given["bidirectional"]), states[0].shape[-1]
    wanted, rows = [], _GATES[operator] * width
    for layer in range(min(layers, len(weights))):
        is_first = layer <= given["bidirectional"]
        taken = x.shape[-1] if is_first else width * (1 + given["bidirectional"])
        wanted += [(rows, taken), (rows, width), *[(rows,)] * 2 * given["has_biases"]]
    state = (layers, x.shape[0 if given["batch_first"] else 1], width)
    fits = x.ndim == 3 and [each.shape for each in weights] == wanted and layers <= len(weights)
    if not fits or any(each.shape != state for each in states):
        raise ValueError("its recurrent layer has projections, or weights of the wrong shapes")
    if any(each.dtype != x.dtype for each in (*states, *weights)):
        raise ValueError("its recurrent layer has several dtypes")
