"""Layers that are a mixture of experts, which are divided among VNodes. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pnet.features.language.models.architecture import Source, Sources
from p2pnet.features.language.models.config_json import Config

EXPERTS_VNODES = 4  # among which those of a layer are divided: each costs a journey
_MIXED = ("qwen3_moe", "qwen3_5_moe_text", "gpt_oss")


def mixed_layers(config: Config, layers: int) -> list[bool]:
    """Which layers are a mixture of experts."""
    if config.family not in _MIXED:
        return [False] * layers
    every, plain = config.whole("decoder_sparse_step", 1), config.get("mlp_only_layers") or []
    return [(number + 1) % every == 0 and number not in plain for number in range(layers)]


def _parts(config: Config) -> list[range]:
    """The experts of a layer, divided among VNodes."""
    experts = config.whole("num_experts")
    size = -(-experts // EXPERTS_VNODES)
    return [range(begin, min(begin + size, experts)) for begin in range(0, experts, size)]


def expert_nodes(
    config: Config, at: str, each: Mapping[str, Any], x: str, shares: str
) -> list[dict[str, Any]]:
    """The VNodes with a layer's experts, which belong to no group."""
    return [
        {
            "id": f"{at}.experts{number}", "type": "Experts", "inputs": [x, shares],
            "config": {**each, "first": part.start, "count": len(part)},
        }
        for number, part in enumerate(_parts(config))
    ]  # fmt: skip


def expert_places(config: Config, at: str) -> list[tuple[str, int]]:
    """How the parameters of each expert begin, and its number."""
    parts = enumerate(_parts(config))
    return [(f"{at}.experts{part}.{number}", number) for part, some in parts for number in some]


def mixture(config: Config, at: str) -> list[dict[str, Any]]:
    """A layer's experts, which may live on several hosts, and what chooses among them."""
    width, top = config.whole("hidden_size"), config.whole("num_experts_per_tok")
    clamped = config.family == "gpt_oss"
    if clamped:
        config.only("swiglu_limit", 7.0)
        config.only("swiglu_alpha", 1.702)
    x, gate = f"{at}.post_attention_layernorm", f"{at}.mlp.gate"
    chosen = {
        "in_features": width, "experts": config.whole("num_experts"), "top": top,
        "normalised": bool(config.get("norm_topk_prob", False)), "bias": clamped,
    }  # fmt: skip
    each = {
        "in_features": width, "top": top, "bias": clamped,
        "hidden": config.whole("intermediate_size" if clamped else "moe_intermediate_size"),
        "activation": "clamped" if clamped else config.activation("hidden_act"),
    }  # fmt: skip
    nodes: list[dict[str, Any]] = [
        {"id": gate, "type": "Router", "config": chosen, "inputs": [x], "group": at}
    ]
    nodes += expert_nodes(config, f"{at}.mlp", each, x, gate)
    added = [it["id"] for it in nodes[1:]]
    if config.family == "qwen3_5_moe_text":  # one expert computes all tokens
        one = {
            "in_features": width, "hidden": config.whole("shared_expert_intermediate_size"),
            "activation": each["activation"],
        }  # fmt: skip
        share = {"in_features": width, "out_features": 1, "bias": False}
        own, much = f"{at}.mlp.shared_expert", f"{at}.mlp.shared_expert_gate"
        for node in (
            {"id": own, "type": "GatedMLP", "config": one, "inputs": [x]},
            {"id": much, "type": "Linear", "config": share, "inputs": [x]},
            {"id": f"{much}d", "type": "Sigmoid"},
            {"id": f"{own}s", "type": "Function", "config": {"function": "mul"},
             "inputs": [f"{much}d", own]},
        ):  # fmt: skip
            nodes.append({**node, "group": at})
        added.append(f"{own}s")
    if len(added) == 1:
        return [*nodes, {"id": f"{at}.mlp", "type": "Identity", "group": at}]
    return [*nodes, {"id": f"{at}.mlp", "type": "Add", "inputs": added, "group": at}]


def note_experts(config: Config, at: str, sources: Sources) -> None:
    """Notes where the weights of a layer's experts are."""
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
            # The rows of both take turns, and layers are written as (inputs, outputs).
            for begin, name in enumerate(("gate_proj", "up_proj")):
                sources[f"{node}.{name}.{kind}"] = Source(
                    f"{whole}.gate_up_proj{end}", turned=True, begin=begin, step=2, part=number
                )
            down = Source(f"{whole}.down_proj{end}", turned=True, part=number)
            sources[f"{node}.down_proj.{kind}"] = down
