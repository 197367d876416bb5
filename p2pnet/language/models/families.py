"""Translates a checkpoint's config.json to a network, by model family. Sans-I/O.

`design` returns a spec and the checkpoint tensor of each parameter. Nodes are named after
transformers' modules, so that weights keep their names.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from p2pnet.errors import SpecError
from p2pnet.language.checkpoints import dequantization
from p2pnet.language.models.architecture import Design
from p2pnet.language.models.bert import bert
from p2pnet.language.models.config_json import DEFAULTS, ENCODERS, Config
from p2pnet.language.models.gemma import gemma3
from p2pnet.language.models.gemma4 import gemma4
from p2pnet.language.models.gpt2 import gpt2
from p2pnet.language.models.granite import granite
from p2pnet.language.models.lfm2 import lfm2
from p2pnet.language.models.llama import llama

FINE_TUNING_LR = 1e-4
TRAINED_BATCH_MAX = 8  # sequences, unless they are packed: their logits need much memory

FAMILIES: dict[str, Callable[[Config, int], Design]] = {
    **dict.fromkeys(("llama", "gpt_oss", "smollm3", "phi3"), llama),
    **dict.fromkeys(("mistral", "ministral", "ministral3"), llama),
    **dict.fromkeys(("qwen2", "qwen3", "qwen3_moe", "qwen3_5_text", "qwen3_5_moe_text"), llama),
    "gemma3_text": gemma3,
    "gemma4_text": gemma4,
    "gemma4_unified_text": gemma4,
    "granite": granite,
    "granitemoehybrid": granite,
    "lfm2": lfm2,
    "gpt2": gpt2,
    **dict.fromkeys(ENCODERS, bert),
}
# For text alone, the three axes of multimodal RoPE coincide.
_SAME_AS = {"qwen2_5_vl_text": "qwen2", "qwen3_vl_text": "qwen3", "qwen3_vl_moe_text": "qwen3_moe"}


def text_part(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """The config of the text model, also if it is nested in a multimodal model's."""
    part, outer = config.get("text_config"), str(config.get("model_type"))
    if part is None and f"{outer}_text" in _SAME_AS:  # Qwen2.5-VL is published without nesting
        part = {key: config[key] for key in config if key not in ("model_type", "vision_config")}
    if not isinstance(part, dict):
        return config
    usual = "mistral" if outer == "mistral3" else f"{outer}_text"
    family = str(part.get("model_type") or usual)
    if family not in DEFAULTS:
        return config
    shared = (
        "tie_word_embeddings", "eos_token_id", "bos_token_id", "pad_token_id",
        *dequantization.QUANT_KEYS,
    )  # fmt: skip
    found = {**part, "model_type": family}
    dequantization.check_quantization(found)
    found |= {key: config[key] for key in shared if config.get(key) is not None}
    found.pop("architectures", None)
    return _as_causal_lm(Config(found, family)) if family in _SAME_AS else found


def _as_causal_lm(config: Config) -> dict[str, Any]:
    """Presents a Qwen-VL's text model as Qwen, since transformers has no causal-LM class for it."""
    found = {**config.given, **{key: config.get(key) for key in DEFAULTS[config.family]}}
    if "norm_topk_prob" in found:  # a constant in Qwen3-VL
        found["norm_topk_prob"] = True
    for name in ("rope_scaling", "rope_parameters"):
        if given := config.mapping(name):
            found[name] = {
                key: "default" if value == "mrope" else value
                for key, value in given.items()
                if not key.startswith("mrope")
            }
    return found | {"model_type": _SAME_AS[config.family]}


def design(config: Mapping[str, Any], context: int = 0) -> Design:
    """The network for a checkpoint's config.json.

    Args:
        context: the context length in tokens; 0: the model's own.

    Raises:
        SpecError: the config needs something that p2pnet does not support.
    """
    family = config.get("model_type")
    if not isinstance(family, str) or family not in FAMILIES:
        raise SpecError(
            f"the model type {family!r} is not supported: {', '.join(sorted(FAMILIES))} are"
        )
    dequantization.check_quantization(config)
    if config.get("is_causal", True) is False and family not in ENCODERS:
        raise SpecError(
            "this model has bidirectional attention (is_causal: false), which is not supported: "
            "use a causal embedding model, such as Qwen3-Embedding"
        )
    if config.get("per_layer_config") and FAMILIES[family] is not gemma4:
        raise SpecError("layers that differ (per_layer_config) are not supported")
    given = Config(config, family)
    _check_task(given)
    return FAMILIES[family](given, context)


def _check_task(config: Config) -> None:
    """Raises SpecError for a model that is neither a causal LM nor an embedding model."""
    kinds = config.get("architectures") or []
    if not isinstance(kinds, list) or not kinds:
        return
    kind = str(kinds[0])
    if config.family in ENCODERS:
        if not kind.endswith(("Model", "ForMaskedLM", "ForPreTraining")):
            raise SpecError(
                f"{kind} has a task head, which is not supported: use an embedding model"
            )
        return
    if kind.endswith(("ForCausalLM", "LMHeadModel")):
        return
    if not kind.endswith("Model"):
        raise SpecError(
            f"{kind} does not generate text: use a checkpoint of a causal language model"
        )
    if not config.get("tie_word_embeddings"):
        raise SpecError(
            f"{kind} is a model without its last layer (lm_head), which is not supported: use a "
            "checkpoint with it, whose config.json names an architecture ...ForCausalLM"
        )


def with_trainable_nodes(
    spec: Mapping[str, Any],
    trained: Sequence[str],
    optimizer: Mapping[str, Any] | None = None,
    fixed: Sequence[str] = (),
) -> dict[str, Any]:
    """Makes some nodes of a spec trainable, and freezes the others.

    Args:
        trained: node ids, prefixes of ids (`layers.29`), or wildcard patterns.
        fixed: see `Design`.

    Raises:
        SpecError: a pattern matches no node.
    """
    nodes = [dict(node) for node in spec["nodes"]]
    ids = [node["id"] for node in nodes if node["id"] not in fixed]
    chosen: set[str] = set()
    for pattern in trained:
        found = [id for id in ids if fnmatchcase(id, pattern) or fnmatchcase(id, f"{pattern}.*")]
        if not found:
            parts = list(dict.fromkeys(".".join(id.split(".")[:2]) for id in ids))
            raise SpecError(
                f"the model has no {pattern!r} to train: it has {', '.join(parts[:3])}, ..., "
                f"{', '.join(parts[-3:])}"
            )
        chosen.update(found)
    # Training a tied head trains its embedding.
    chosen |= {node["tied"] for node in nodes if "tied" in node and node["id"] in chosen}
    for node in nodes:
        if "tied" not in node:
            node["trainable"] = node["id"] in chosen
    return {
        **spec,
        "nodes": nodes,
        "trainable": True,
        "batch_max": TRAINED_BATCH_MAX,
        "optimizer": dict(optimizer or {"type": "AdamW", "lr": FINE_TUNING_LR}),
    }
