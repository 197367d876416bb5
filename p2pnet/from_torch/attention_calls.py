"""Converts attention, and torch's Transformer modules, to components."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from p2pnet.errors import SpecError
from p2pnet.from_torch.builder import Builder, Ref, unsupported
from p2pnet.from_torch.recording import Call
from p2pnet.from_torch.reshaping import aligned

_ATTENTION = (
    "query", "key", "value", "key_padding_mask", "need_weights", "attn_mask",
    "average_attn_weights", "is_causal",
)  # fmt: skip


def attention(
    builder: Builder, call: Call, module: nn.MultiheadAttention, args: Any, kwargs: Any
) -> tuple[Ref, None]:
    """Converts nn.MultiheadAttention used as self-attention. Attention weights are not returned."""
    given = dict(zip(_ATTENTION, args, strict=False)) | kwargs
    query = given["query"]
    if not isinstance(query, Ref) or not query == given["key"] == given["value"]:
        raise unsupported(
            call,
            "cross-attention",
            "call it with x, x, x, or use F.scaled_dot_product_attention",
        )
    causal = _causal(call, given.get("attn_mask"), query.shape[0])
    config = attention_config(call.name, module, causal, query.at)
    if given.get("need_weights", True):
        config["need_weights"] = True
    name = builder.use_id(call.name, module)
    attended = _attention_mask(builder, call, given.get("key_padding_mask"))
    return _attention_node(builder, name, config, query, attended), None


def _attention_node(
    builder: Builder, name: str, config: Mapping[str, Any], x: Ref, attended: Ref | None
) -> Ref:
    if attended is None:
        return builder.add(name, "MultiheadAttention", config, [x], x.shape, like=x)
    return builder.add(name, "MaskedAttention", config, [x, attended], x.shape, like=x)


def _attention_mask(builder: Builder, call: Call, padding: object) -> Ref | None:
    """Inverts a padding mask: the result is true for the tokens that are attended to."""
    if padding is None:
        return None
    if not isinstance(padding, Ref) or len(padding.shape) != 1:
        raise unsupported(
            call, "a padding mask that depends on no input", "compute it from tokens: tokens == 0"
        )
    config = {"function": "eq", "value": 0.0}
    return builder.add(builder.free_id(call, "seen"), "Compare", config, [padding], padding.shape)


def attention_config(
    path: str, module: nn.MultiheadAttention, causal: bool, at: int | None
) -> dict[str, Any]:
    """Returns the settings of torch's module; raises SpecError for unsupported ones."""
    usual = (
        module.batch_first == (at == 0)
        and module._qkv_same_embed_dim
        and module.bias_k is None
        and not module.add_zero_attn
    )
    if not usual:
        raise SpecError(
            f"layer {path}: MultiheadAttention needs batch_first=True, without kdim, vdim, "
            "add_bias_kv and add_zero_attn"
        )
    return {
        "embed_dim": module.embed_dim,
        "num_heads": module.num_heads,
        "dropout": float(module.dropout),
        "bias": module.in_proj_bias is not None,
        "causal": causal,
    }


def _causal(call: Call, mask: object, tokens: int) -> bool:
    """Whether a module's mask is causal (False if there is none); raises SpecError for others."""
    if mask is None:
        return False
    if isinstance(mask, Tensor) and is_causal(mask, tokens, true_attends=False):
        return True
    raise unsupported(
        call,
        "a mask that is not the causal one",
        "use the causal mask, or none, or F.scaled_dot_product_attention, which takes any",
    )


def is_causal(mask: Tensor, tokens: int, *, true_attends: bool) -> bool:
    """Whether a mask lets each token attend to exactly itself and the tokens before it.

    `true_attends` gives the meaning of True in a boolean mask: torch's modules mask those positions
    out, whereas scaled_dot_product_attention attends to them.
    """
    if mask.shape[-2:] != (tokens, tokens):
        return False
    matrices = mask.reshape(-1, tokens, tokens)
    if mask.dtype == torch.bool:
        masked = ~matrices if true_attends else matrices
    else:
        masked = matrices == -math.inf
        if bool((matrices[~masked] != 0).any()):
            return False
    return bool((masked == torch.ones(tokens, tokens, dtype=torch.bool).triu(1)).all())


def encoder(
    builder: Builder, call: Call, module: nn.TransformerEncoder, args: Any, kwargs: Any
) -> Ref:
    """Converts nn.TransformerEncoder, layer by layer."""
    names = ("src", "mask", "src_key_padding_mask", "is_causal")
    given = dict(zip(names, args, strict=False)) | kwargs
    x = given["src"]
    masks = given.get("mask"), given.get("src_key_padding_mask")
    for number, layer in enumerate(module.layers):
        x = encoder_layer(builder, call, f"{call.name}.layers.{number}", layer, [x, *masks], {})
    if module.norm is not None:
        x = builder.layer(f"{call.name}.norm", module.norm, [x], x.shape)
    return x  # type: ignore[no-any-return]


def encoder_layer(
    builder: Builder, call: Call, path: str, layer: Any, args: Sequence[Any], kwargs: Any
) -> Ref:
    """Converts nn.TransformerEncoderLayer, following its forward in training mode."""
    names = ("src", "src_mask", "src_key_padding_mask", "is_causal")
    given = dict(zip(names, args, strict=False)) | kwargs
    x = given["src"]
    if not isinstance(x, Ref):
        raise unsupported(call, "it takes no output of a layer", "embed tokens before it")
    causal = _causal(call, given.get("src_mask"), x.shape[0])
    attended = _attention_mask(builder, call, given.get("src_key_padding_mask"))

    def sublayer(name: str, x: Ref, shape: Sequence[int] = ()) -> Ref:
        return builder.layer(f"{path}.{name}", getattr(layer, name), [x], shape or x.shape)

    def attend(x: Ref) -> Ref:
        name = f"{path}.self_attn"
        config = attention_config(name, layer.self_attn, causal, x.at)
        return sublayer("dropout1", _attention_node(builder, name, config, x, attended))

    def forward(x: Ref) -> Ref:
        wide = sublayer("linear1", x, (*x.shape[:-1], layer.linear1.out_features))
        wide = _activation(builder, call, f"{path}.activation", layer.activation, wide)
        return sublayer("dropout2", sublayer("linear2", sublayer("dropout", wide), x.shape))

    def residual(number: int, x: Ref, other: Ref) -> Ref:
        return builder.add(f"{path}.add{number}", "Add", {}, [x, other], x.shape, like=x)

    if layer.norm_first:
        x = residual(1, x, attend(sublayer("norm1", x)))
        return residual(2, x, forward(sublayer("norm2", x)))
    x = sublayer("norm1", residual(1, x, attend(x)))
    return sublayer("norm2", residual(2, x, forward(x)))


def _activation(builder: Builder, call: Call, id: str, function: Any, x: Ref) -> Ref:
    if isinstance(function, nn.Module):
        return builder.layer(id, function, [x], x.shape)
    kind = {"relu": "ReLU", "gelu": "GELU", "silu": "SiLU"}.get(getattr(function, "__name__", ""))
    if kind is None:
        raise unsupported(call, f"the activation {function}", "use relu or gelu")
    return builder.add(id, kind, {}, [x], x.shape, like=x)


def product(builder: Builder, call: Call, given: Mapping[str, Any]) -> Ref:
    """Converts F.scaled_dot_product_attention."""
    query, key, value = (builder.ref(call, given[name]) for name in ("query", "key", "value"))
    mask, tokens = given.get("attn_mask"), query.shape[-2]
    causal = bool(given.get("is_causal"))
    if isinstance(mask, Tensor) and is_causal(mask, tokens, true_attends=True):
        mask, causal = None, True
    config: dict[str, Any] = {"causal": causal, "dropout": float(given.get("dropout_p") or 0.0)}
    scale = given.get("scale")
    if scale is not None:
        if scale <= 0:
            raise unsupported(call, f"scale={scale}", "use a scale above 0")
        if scale != 1 / math.sqrt(query.shape[-1]):
            config["scale"] = float(scale)
    given.get("enable_gqa")  # marks it as read; the shapes already imply it
    layouts = {(ref.at, ref.fold) for ref in (query, key, value)}
    if len(layouts) > 1 or query.at in (query.ndim - 1, query.ndim - 2):
        raise unsupported(call, "the batch is not where it should be", "keep it as dimension 0")
    inputs = [query, key, value]
    if mask is not None:
        config["mask"], taken = _mask(builder, call, mask, query)
        inputs.append(taken)
    return builder.emit(call, "ScaledDotProductAttention", config, inputs, query)


def _mask(builder: Builder, call: Call, mask: Any, query: Ref) -> tuple[str, Ref]:
    """Returns how a mask is applied ("where" or "add"), and the mask aligned with the query."""

    (source,) = [arg for arg in (*call.args[3:4], call.kwargs.get("attn_mask")) if arg is not None]
    values = source.value if isinstance(source, Call) else source
    is_boolean = values.dtype == torch.bool
    if isinstance(mask, Tensor) and not is_boolean and bool(torch.isinf(mask).any()):
        if bool((mask[~torch.isinf(mask)] != 0).any()):
            raise unsupported(call, "a mask with infinity and other numbers", "use True and False")
        mask, is_boolean = mask == 0, True
    _, found = aligned(builder, call, [query, mask])
    return "where" if is_boolean else "add", found
