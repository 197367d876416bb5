"""Layers of language models that are not trained, in few calls, on arrays.

A token is a few hundred numbers: what torch does around an operation takes longer than the
operation, and half of a small model's time. These compute the same as their modules, but for the
last bits, and share their weights and caches. They need ONNX Runtime.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import lru_cache, partial, reduce

import numpy as np
import torch
from torch import Tensor, nn

from p2pnet.hops.tensors import Array
from p2pnet.vnode import onnx_calls
from p2pnet.vnode.adapters import Joinable
from p2pnet.vnode.attention import MultiheadAttention, Rope, RotaryAttention, frequencies
from p2pnet.vnode.caches import Cache, Caches, Kept
from p2pnet.vnode.feedforward import GatedMLP
from p2pnet.vnode.modules import Add
from p2pnet.vnode.onnx_calls import Heads
from p2pnet.vnode.packed_layers import PackedLinear, Product, has_onnx, on_arrays
from p2pnet.vnode.tapes import Call, Do

_WORK = 1 << 22  # queries' values times keys, from which torch is as fast
_TRIED = 1e-4  # by which the library's attention may differ from torch's

# Computes a component of its inputs and caches; None: these are for its module. What it calls
# depends on nothing but their shapes, and `Caches.form`.
Lean = Callable[[Do, Sequence[Array], Caches | None], Array | None]


def lean_form(module: nn.Module) -> Lean | None:
    """That of a module on the CPU whose weights stay as they are; None if it has none."""
    if not has_onnx():
        return None
    if isinstance(module, Add):
        return lambda do, inputs, caches: reduce(partial(do, np.add), inputs)
    if isinstance(module, RotaryAttention | MultiheadAttention):
        return _attention(module)
    calls = _calls(module)

    def in_a_row(do: Do, inputs: Sequence[Array], caches: Caches | None) -> Array | None:
        if len(inputs) > 1:  # an adapter
            return None
        return reduce(lambda x, call: do(call, x), calls, inputs[0])

    return in_a_row if calls else None


def _calls(module: nn.Module) -> list[Call]:
    """What computes a module, one after another; nothing if it has no lean form."""
    match module:
        case PackedLinear():
            return [module.on_arrays]
        case nn.RMSNorm(normalized_shape=[_], weight=Tensor() as weight, eps=float(eps)):
            return [onnx_calls.norm_of(weight.numpy(), eps)]
        case nn.GELU(approximate="tanh"):  # torch's takes more than twice as long
            return [onnx_calls.activation_of("gelu_tanh")]
        case GatedMLP(activation=activation) if activation in onnx_calls.GATES:
            gate = onnx_calls.gate_of(activation)
            return [_side_by_side(module), gate, _linear(module.down_proj)]
    return []


def _linear(layer: Product) -> Call:
    if isinstance(layer, PackedLinear):
        return layer.on_arrays
    return on_arrays(layer)


def _side_by_side(module: Joinable) -> Call:
    """The outputs of the layers that take the same input."""
    if module.joined is not None:
        return _linear(module.joined)
    each = [_linear(getattr(module, name)) for name in module.beside]
    return lambda x: np.concatenate([layer(x) for layer in each], axis=-1)


def _attention(module: RotaryAttention | MultiheadAttention) -> Lean | None:
    given: dict[str, Array] = {}
    if isinstance(module, MultiheadAttention):
        heads, rope = Heads(module.num_heads, module.num_heads, module.head_dim), None
        into, out = _linear(module.projected), _linear(module.out_proj)
    elif module.gated:
        return None
    else:
        rope, eps = module.rope, None
        if module.q_norm is not None and module.k_norm is not None:
            given = {"q_norm": module.q_norm.weight.numpy(), "k_norm": module.k_norm.weight.numpy()}
            eps = module.q_norm.eps
        if module.sinks is not None:
            given["sinks"] = module.sinks.numpy()
        form = *module.heads, module.head_dim, module.window
        heads = Heads(*form, eps, rope is not None, module.sinks is not None)
        into, out = _side_by_side(module), _linear(module.o_proj)
    if not _is_right(heads, rope):
        return None
    attend, width = _Attends(heads, rope, given), heads.queries * heads.size

    def attention(do: Do, inputs: Sequence[Array], caches: Caches | None) -> Array | None:
        x = inputs[0]
        if caches is None or len(inputs) > 1:
            return None
        single, span = caches.form(len(x))
        if not single or len(x) * x.shape[1] * width * (span + x.shape[1]) > _WORK:
            return None
        return do(out, do(attend, do(into, x), caches=caches))

    return attention


class _Attends:
    """Causal attention of queries, keys and values, side by side, to them and the caches."""

    def __init__(self, heads: Heads, rope: Rope | None, given: dict[str, Array]) -> None:
        self._heads, self._rope, self._given = heads, rope, given

    def __call__(self, x: Array, caches: Caches) -> Array:
        return caches.filled_by(self._fill, x, self._heads.keys, self._heads.size)

    def _fill(self, kept: Kept, x: Array, ends: Sequence[int]) -> Array:
        assert kept.keys is not None
        assert kept.values is not None
        where, form = (kept.keys.data_ptr(), kept.values.data_ptr()), kept.keys.shape
        tokens = x.shape[1]
        if tokens == 1 and kept.filler is not None and kept.filler[0] == (where, form):
            return kept.filler[1](x, ends)
        room = 1 << (form[2] - 1).bit_length()
        given = self._given | ({} if self._rope is None else _turns(self._rope, room))
        call = onnx_calls.Attention(self._heads, given, where, form, tokens)
        if tokens == 1:  # to make it takes longer than a call
            kept.filler = (where, form), call
        return call(x, ends)


@lru_cache(maxsize=8)  # all layers of a model turn alike
def _turns(rope: Rope, tokens: int) -> dict[str, Array]:
    """Cosine and sine of how far each pair of values is turned at so many positions."""
    turns, scale = frequencies(*rope)
    angles = torch.arange(tokens)[:, None].float() * turns
    return {"cos": (angles.cos() * scale).numpy(), "sin": (angles.sin() * scale).numpy()}


@lru_cache(maxsize=64)
def _is_right(heads: Heads, rope: Rope | None) -> bool:
    """Whether this version of the library has such an attention, and computes it as torch does.

    Versions differ in the sizes that they take, and in where a window ends.
    """
    heads = replace(heads, queries=4, keys=2, window=min(heads.window, 3))
    size, kind, theta, scaling = rope or (0, "none", 1.0, ())
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.default_generator.manual_seed(0)
        module = RotaryAttention(
            8, heads.queries, heads.keys, heads.size, bias=False, out_bias=False,
            qk_norm=heads.eps is not None, eps=heads.eps or 0.0, window=heads.window, rope=kind,
            theta=theta, rope_scaling=scaling, turned=size, gated=False, sinks=heads.sinks,
            ahead=False, distances=0,
        ).requires_grad_(False)  # fmt: skip
        x = torch.randn(1, 8, 8)
        wanted = module(x).numpy()
    ones = np.ones(heads.size, np.float32)
    given = {} if heads.eps is None else {"q_norm": ones, "k_norm": ones}
    given |= {} if module.sinks is None else {"sinks": module.sinks.numpy()}
    attend, caches = _Attends(heads, rope, given), Caches([Cache()])
    try:
        parts = np.split(_side_by_side(module)(x.numpy()), [4, 5], axis=1)
        found = [_linear(module.o_proj)(attend(part, caches)) for part in parts]
    except Exception:  # its own have no class in common
        return False
    return bool(np.allclose(np.concatenate(found, axis=1), wanted, atol=_TRIED))
