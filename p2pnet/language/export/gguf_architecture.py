"""Translates a model's config.json to its architecture's keys in GGUF. Sans-I/O.

llama.cpp fixes many settings for each architecture. `read_back` detects a model that deviates:
importing its metadata gives other layers.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pnet.errors import SpecError, UsageError
from p2pnet.graph.compiled import Node
from p2pnet.graph.spec import load_spec
from p2pnet.hops.tensors import Array
from p2pnet.language.checkpoints.gguf_config import (
    ARCHITECTURES,
    GRANITE_KEYS,
    MINISTRAL_KEYS,
    Json,
    Metadata,
    config_of,
    llama3_divisors,
)
from p2pnet.language.checkpoints.gguf_header import Tensor
from p2pnet.language.export.ollama_engine import ignored_setting, ollama_values
from p2pnet.language.models.config_json import ENCODERS, Config
from p2pnet.language.models.families import design
from p2pnet.language.models.positions import longrope_length

logger = logging.getLogger(__name__)

# By model type; the first of several architectures is the one without a vision model.
_ARCHITECTURES = {known.model_type: name for name, known in reversed(ARCHITECTURES.items())} | {
    "mistral": "llama",
    "ministral": "llama",
    "granitemoehybrid": "granite",
}
_WINDOWED = ("gemma3", "gemma4", "gpt-oss")  # llama.cpp ignores the others' sliding windows
_ATTENTION = ("RotaryAttention", "SharedKVAttention")
_UNROTATED = 1e30  # a divisor that stops a pair's rotation


@dataclass(frozen=True, slots=True)
class Model:
    """A model in GGUF's terms.

    Attributes:
        values: its metadata, by keys without the architecture's prefix.
        vectors: the tensors that hold RoPE settings.
    """

    architecture: str
    values: Json
    vectors: dict[str, Array]


def unsupported(what: str) -> UsageError:
    """The error for a model that cannot be written as GGUF."""
    return UsageError(
        f"{what} cannot be written as GGUF: export a directory with --merge, and try "
        "llama.cpp's convert_hf_to_gguf.py on it"
    )


def describe(given: Mapping[str, Any]) -> Model:
    """Translates a config; raises UsageError for an unsupported family."""
    config = Config(given, given["model_type"])
    if config.family not in _ARCHITECTURES or config.family in ENCODERS:
        raise unsupported(f"a model of the type {config.family}")
    model = Model(_ARCHITECTURES[config.family], {}, {})
    if config.family == "gpt2":
        model.values.update(_gpt2(config))
        return model
    nodes = _nodes(given)
    layers = [node.config for node in nodes if node.type in _ATTENTION]
    if not layers:
        raise unsupported("a model without attention layers")
    full: Mapping[str, Any] = min(
        layers, key=lambda layer: (layer["rope"] == "none", layer["window"])
    )
    model.values.update(_decoder(config, full))
    if model.architecture == "granite":  # whose RoPE settings only carry its attention scale
        model.values.update({key: config.number(name, 1.0) for key, name in GRANITE_KEYS.items()})
    else:
        _add_rope_scaling(model, config, full)
    _add_window(model, layers)
    for node in nodes:
        model.values.update(_of_node(node))
    if model.architecture.startswith("qwen35"):
        kinds = [node.type for node in nodes if node.type in (*_ATTENTION, "GatedDeltaNet")]
        model.values["full_attention_interval"] = _period([k in _ATTENTION for k in kinds])
        # How many pairs each axis of multimodal RoPE rotates; for text, the axes coincide.
        pairs = model.values["rope.dimension_count"] // 2
        model.values["rope.dimension_sections"] = [*((pairs + n) // 3 for n in (2, 1, 0)), 0]
    if model.architecture == "mistral3":
        rope = config.mapping("rope_scaling") or config.mapping("rope_parameters")
        for key, name in MINISTRAL_KEYS.items():
            model.values[key] = float(rope.get(name) or 0.0)
    if model.architecture == "lfm2":  # llama.cpp takes a layer without KV heads for a convolution
        mixers = [node.config for node in nodes if node.type in (*_ATTENTION, "ShortConv")]
        model.values["attention.head_count_kv"] = [mixer.get("num_kv_heads", 0) for mixer in mixers]
    if model.architecture == "gemma3":
        model.values["attention.sliding_window_pattern"] = _period(
            [not layer["window"] for layer in layers]
        )
    if model.architecture == "gemma4":
        model.values.update(_gemma4(config, nodes, layers))
    model.values.update(ollama_values(model.architecture, model.values))
    if setting := ignored_setting(model.architecture, model.values):
        logger.warning(
            "Ollama before 0.30 ignores %s of this model, and gives other replies: run the file "
            "with a later version, or with llama.cpp", setting,
        )  # fmt: skip
    return model


def read_back(
    model: Model, config: Mapping[str, Any], shapes: Mapping[str, tuple[int, ...]]
) -> Json:
    """The config that importing the file gives; raises UsageError if that is another model."""
    values = {f"{model.architecture}.{key}": value for key, value in model.values.items()}
    values["general.architecture"] = model.architecture
    shapes = {**shapes, **{name: vector.shape for name, vector in model.vectors.items()}}
    tensors = {name: Tensor(shape, "F32", 0, 0) for name, shape in shapes.items()}
    what = f"this {config['model_type']} model, with its unusual"
    try:
        found = config_of(Metadata(values, tensors, model.vectors.__getitem__))
        context = model.values["context_length"]
        ours, theirs = (_settings(each, context) for each in (config, found))
    except SpecError as error:
        raise unsupported(f"{what} settings,") from error
    if differing := [key for key in ours | theirs if ours.get(key) != theirs.get(key)]:
        raise unsupported(f"{what} {differing[0]},")
    return found


def _nodes(config: Mapping[str, Any], context: int = 0) -> tuple[Node, ...]:
    return load_spec({"name": "model", **design(config, context).spec}).nodes


def _settings(config: Mapping[str, Any], context: int) -> Json:
    """The settings of all layers that have an effect within this context length."""
    return {
        f"{key} in {node.id}": value
        for node in _nodes(config, context)
        for key, value in {"type": node.type, **node.config}.items()
        if key != "window" or 0 < value < context  # type: ignore[operator]
    }


def _gpt2(config: Config) -> Json:
    return {
        "block_count": config.whole("n_layer"),
        "context_length": config.whole("n_positions"),
        "embedding_length": config.whole("n_embd"),
        "feed_forward_length": config.whole("n_inner", 4 * config.whole("n_embd")),
        "attention.head_count": config.whole("n_head"),
        "attention.layer_norm_epsilon": config.number("layer_norm_epsilon", 1e-5),
    }


def _decoder(config: Config, attention: Mapping[str, Any]) -> Json:
    return {
        "block_count": config.whole("num_hidden_layers"),
        "context_length": config.whole("max_position_embeddings"),
        "embedding_length": config.whole("hidden_size"),
        "feed_forward_length": config.whole("intermediate_size", least=0),
        "attention.head_count": attention["num_heads"],
        "attention.head_count_kv": attention["num_kv_heads"],
        "attention.key_length": attention["head_dim"],
        "attention.value_length": attention["head_dim"],
        "attention.layer_norm_rms_epsilon": float(attention["eps"]),
        "rope.dimension_count": attention.get("turned") or attention["head_dim"],
        "rope.freq_base": float(attention["theta"]),
    }


def _add_rope_scaling(model: Model, config: Config, attention: Mapping[str, Any]) -> None:
    numbers, values = attention["rope_scaling"], model.values
    match attention["rope"]:
        case "linear":
            values |= {"rope.scaling.type": "linear", "rope.scaling.factor": float(numbers[0])}
        case "yarn" | "yarn_exact":
            values |= {"rope.scaling.type": "yarn", "rope.scaling.factor": float(numbers[0])}
            values["rope.scaling.original_context_length"] = int(numbers[1])
        case "llama3":
            divisors = llama3_divisors(attention["theta"], attention["head_dim"], *numbers)
            model.vectors["rope_freqs.weight"] = divisors
        case "proportional":
            pairs = np.arange(attention["head_dim"] // 2)
            rotated = pairs < int(numbers[0] * len(pairs))
            model.vectors["rope_freqs.weight"] = np.where(rotated, 1.0, _UNROTATED)
        case "longrope":
            short = longrope_length(config, values["context_length"])
            values["rope.scaling.original_context_length"] = short
            values["rope.scaling.attn_factor"] = float(numbers[0])
            given = config.mapping("rope_scaling") or config.mapping("rope_parameters")
            for kind in ("short", "long"):
                factors = np.array(given[f"{kind}_factor"], np.float64)
                model.vectors[f"rope_factors_{kind}.weight"] = factors


def _add_window(model: Model, layers: list[Any]) -> None:
    sliding = next((layer for layer in layers if layer["window"]), None)
    if sliding is None:
        return
    if model.architecture in _WINDOWED:
        model.values["attention.sliding_window"] = sliding["window"]
        model.values["rope.freq_base_swa"] = float(sliding["theta"])
    elif sliding["window"] < model.values["context_length"]:
        logger.warning(
            "llama.cpp has no sliding window for this model, so the file's context length is that "
            "of the window: %d tokens", sliding["window"],
        )  # fmt: skip
        model.values["context_length"] = sliding["window"]


def _period(is_full: list[bool]) -> int:
    """Every how many layers one has full attention."""
    period = [*is_full, True].index(True) + 1
    if is_full != [(number + 1) % period == 0 for number in range(len(is_full))]:
        raise unsupported("a model whose layer_types do not repeat regularly")
    return period


def _of_node(node: Node) -> Json:
    """The metadata for layers that only some families have."""
    config: Mapping[str, Any] = node.config
    match node.type:
        case "Router":
            return {"expert_count": config["experts"], "expert_used_count": config["top"]}
        case "Experts":
            return {"expert_feed_forward_length": config["hidden"]}
        case "GatedMLP" if node.id.endswith("shared_expert"):
            return {"expert_shared_feed_forward_length": config["hidden"]}
        case "GatedMLP":  # not every family has its width in `intermediate_size`
            return {"feed_forward_length": config["hidden"]}
        case "ShortConv":
            return {"shortconv.l_cache": config["kernel_size"]}
        case "SoftCap":
            return {"final_logit_softcapping": float(config["cap"])}
        case "GatedDeltaNet":
            return {
                "ssm.conv_kernel": config["kernel_size"],
                "ssm.state_size": config["key_dim"],
                "ssm.group_count": config["num_key_heads"],
                "ssm.time_step_rank": config["num_heads"],
                "ssm.inner_size": config["num_heads"] * config["value_dim"],
            }
    return {}


def _gemma4(config: Config, nodes: tuple[Node, ...], layers: list[Any]) -> Json:
    size = max(layers, key=lambda layer: layer["window"])["head_dim"]
    per_layer = config.whole("hidden_size_per_layer_input", 0, least=0)
    shared = config.whole("num_kv_shared_layers", 0, least=0)
    # llama.cpp shares the keys and values of the last two layers that have their own.
    if shared and [bool(layer["window"]) for layer in layers[:-shared][-2:]] != [True, False]:
        raise unsupported("this gemma4_text model, with its unusual num_kv_shared_layers,")
    return {
        "feed_forward_length": [node.config["hidden"] for node in nodes if node.type == "GatedMLP"],
        "attention.head_count_kv": [layer["num_kv_heads"] for layer in layers],
        "attention.sliding_window_pattern": [bool(layer["window"]) for layer in layers],
        "attention.key_length_swa": size,
        "attention.value_length_swa": size,
        "rope.dimension_count_swa": size,
        "attention.shared_kv_layers": shared,
        "embedding_length_per_layer_input": per_layer,
    }
