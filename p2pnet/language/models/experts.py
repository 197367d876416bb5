"""Mixture-of-experts (MoE) layers, with their experts spread over several VNodes. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pnet.language.models.architecture import NetworkBuilder, Source, Sources
from p2pnet.language.models.config_json import Config

EXPERTS_VNODES = 4  # per layer; each may cost a round trip
_MOE_FAMILIES = ("qwen3_moe", "qwen3_5_moe_text", "gpt_oss")


def moe_layers(config: Config, layers: int) -> list[bool]:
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


def add_experts(
    net: NetworkBuilder, at: str, each: Mapping[str, Any], x: str, weights: str
) -> list[str]:
    """Adds the VNodes with a layer's experts, outside any placement group; returns their ids."""
    group, net.group, ids = net.group, "", []
    for number, part in enumerate(_expert_ranges(net.config)):
        config = {**each, "first": part.start, "count": len(part)}
        ids.append(net.add(f"{at}.experts{number}", "Experts", config, x, weights))
    net.group = group
    return ids


def expert_places(config: Config, at: str) -> list[tuple[str, int]]:
    """Each expert's parameter prefix and index."""
    parts = enumerate(_expert_ranges(config))
    return [(f"{at}.experts{part}.{number}", number) for part, some in parts for number in some]


def add_moe(net: NetworkBuilder, at: str, x: str) -> None:
    """Adds an MoE layer with the output node `at`; its experts may be on several hosts."""
    config = net.config
    width, top = net.width, config.whole("num_experts_per_tok")
    clamped = config.family == "gpt_oss"
    if clamped:
        config.only(swiglu_limit=7.0, swiglu_alpha=1.702)
    router = {
        "in_features": width, "experts": config.whole("num_experts"), "top": top,
        "normalised": bool(config.get("norm_topk_prob", False)), "bias": clamped,
    }  # fmt: skip
    each = {
        "in_features": width, "top": top, "bias": clamped,
        "hidden": config.whole("intermediate_size" if clamped else "moe_intermediate_size"),
        "activation": "clamped" if clamped else config.activation("hidden_act"),
    }  # fmt: skip
    outputs = add_experts(net, at, each, x, net.add(f"{at}.gate", "Router", router))
    if config.family == "qwen3_5_moe_text":  # a shared expert processes all tokens
        hidden = config.whole("shared_expert_intermediate_size")
        mlp = {"in_features": width, "hidden": hidden, "activation": each["activation"]}
        shared = net.add(f"{at}.shared_expert", "GatedMLP", mlp, x)
        net.linear(f"{at}.shared_expert_gate", width, 1, x)
        gate = net.add(f"{at}.shared_expert_gated", "Sigmoid")
        outputs.append(net.add(f"{shared}s", "Function", {"function": "mul"}, gate, shared))
    net.add(at, "Add" if outputs[1:] else "Identity", {}, *outputs)
    _locate_weights(config, at, net.sources)


def _locate_weights(config: Config, at: str, sources: Sources) -> None:
    """Records the sources of an MoE layer's weights."""
    whole = f"{sources.prefix}{at}.experts"
    if config.family == "gpt_oss":
        for kind in ("weight", "bias"):
            sources[f"{at}.gate.{kind}"] = Source(f"{sources.prefix}{at}.router.{kind}")
    for node, number in expert_places(config, at):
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
