"""Mixture-of-experts (MoE) layers, with their experts spread over several VNodes. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pnet.features.language.models.architecture import Source, Sources
from p2pnet.features.language.models.config_json import Config

EXPERTS_VNODES = 4  # per layer; each may cost a round trip
_MOE_FAMILIES = ("qwen3_moe", "qwen3_5_moe_text", "gpt_oss")


def mixed_layers(config: Config, layers: int) -> list[bool]:
    """Whether each layer is an MoE layer."""
    if config.family not in _MOE_FAMILIES:
        return [False] * layers
    every, plain = config.whole("decoder_sparse_step", 1), config.get("mlp_only_layers") or []
    return [(number + 1) % every == 0 and number not in plain for number in range(layers)]


def _expert_ranges(config: Config) -> list[range]:
    """The expert indices of each VNode of a layer."""
    experts = config.whole("num_experts")
    size = -(-experts // EXPERTS_VNODES)
    return [range(begin, min(begin + size, experts)) for begin in range(0, experts, size)]


def expert_nodes(
    config: Config, at: str, each: Mapping[str, Any], x: str, shares: str
) -> list[dict[str, Any]]:
    """The VNodes with a layer's experts. They belong to no placement group."""
    return [
        {
            "id": f"{at}.experts{number}", "type": "Experts", "inputs": [x, shares],
            "config": {**each, "first": part.start, "count": len(part)},
        }
        for number, part in enumerate(_expert_ranges(config))
    ]  # fmt: skip


def expert_places(config: Config, at: str) -> list[tuple[str, int]]:
    """Each expert's parameter prefix and index."""
    parts = enumerate(_expert_ranges(config))
    return [(f"{at}.experts{part}.{number}", number) for part, some in parts for number in some]


def mixture(config: Config, at: str) -> list[dict[str, Any]]:
    """An MoE layer's router and experts; the experts may be on several hosts."""
    width, top = config.whole("hidden_size"), config.whole("num_experts_per_tok")
    clamped = config.family == "gpt_oss"
    if clamped:
        config.only("swiglu_limit", 7.0)
        config.only("swiglu_alpha", 1.702)
    x, gate = f"{at}.post_attention_layernorm", f"{at}.mlp.gate"
    router = {
        "in_features": width, "experts": config.whole("num_experts"), "top": top,
        "normalised": bool(config.get("norm_topk_prob", False)), "bias": clamped,
    }  # fmt: skip
    each = {
        "in_features": width, "top": top, "bias": clamped,
        "hidden": config.whole("intermediate_size" if clamped else "moe_intermediate_size"),
        "activation": "clamped" if clamped else config.activation("hidden_act"),
    }  # fmt: skip
    nodes: list[dict[str, Any]] = [
        {"id": gate, "type": "Router", "config": router, "inputs": [x], "group": at}
    ]
    nodes += expert_nodes(config, f"{at}.mlp", each, x, gate)
    added = [node["id"] for node in nodes[1:]]
    if config.family == "qwen3_5_moe_text":  # a shared expert processes all tokens
        one = {
            "in_features": width, "hidden": config.whole("shared_expert_intermediate_size"),
            "activation": each["activation"],
        }  # fmt: skip
        share = {"in_features": width, "out_features": 1, "bias": False}
        shared, shared_gate = f"{at}.mlp.shared_expert", f"{at}.mlp.shared_expert_gate"
        for node in (
            {"id": shared, "type": "GatedMLP", "config": one, "inputs": [x]},
            {"id": shared_gate, "type": "Linear", "config": share, "inputs": [x]},
            {"id": f"{shared_gate}d", "type": "Sigmoid"},
            {"id": f"{shared}s", "type": "Function", "config": {"function": "mul"},
             "inputs": [f"{shared_gate}d", shared]},
        ):  # fmt: skip
            nodes.append({**node, "group": at})
        added.append(f"{shared}s")
    if len(added) == 1:
        return [*nodes, {"id": f"{at}.mlp", "type": "Identity", "group": at}]
    return [*nodes, {"id": f"{at}.mlp", "type": "Add", "inputs": added, "group": at}]


def note_experts(config: Config, at: str, sources: Sources) -> None:
    """Records the sources of an MoE layer's weights."""
    whole = f"{sources.prefix}{at}.mlp.experts"
    if config.family == "gpt_oss":
        for kind in ("weight", "bias"):
            sources[f"{at}.mlp.gate.{kind}"] = Source(f"{sources.prefix}{at}.mlp.router.{kind}")
    for node, number in expert_places(config, f"{at}.mlp"):
        if config.family != "gpt_oss":
            for name in ("gate_proj", "up_proj", "down_proj"):
                sources[f"{node}.{name}.weight"] = Source(f"{whole}.{number}.{name}.weight")
            continue
        for kind, end in (("weight", ""), ("bias", "_bias")):
            # Gate and up rows are interleaved, and matrices are stored as (inputs, outputs).
            for begin, name in enumerate(("gate_proj", "up_proj")):
                sources[f"{node}.{name}.{kind}"] = Source(
                    f"{whole}.gate_up_proj{end}", turned=True, begin=begin, step=2, part=number
                )
            down = Source(f"{whole}.down_proj{end}", turned=True, part=number)
            sources[f"{node}.down_proj.{kind}"] = down
