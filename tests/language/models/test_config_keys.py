"""Each key of a config.json is applied as transformers applies it, has no effect, or is refused."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from model_families import ENCODERS, GEMMA4, LLAMA, MODELS, TOKENS, YARN, outputs, runner, saved

from p2pnet.errors import SpecError
from p2pnet.language.checkpoints.checkpoint import Preview
from p2pnet.language.checkpoints.model_files import read_text_files
from p2pnet.language.checkpoints.settings_check import check_settings
from p2pnet.language.import_export import is_design, network_of
from p2pnet.language.models.config_json import DEFAULTS
from p2pnet.language.models.config_keys import unsupported_keys
from p2pnet.language.models.families import FAMILIES, design
from p2pnet.language.models.positions import FULL, SLIDING

MULTIMODAL = (
    "mistral3", "gemma3", "gemma4", "gemma4_unified", "qwen2_5_vl", "qwen3_vl", "qwen3_vl_moe",
    "qwen3_5", "qwen3_5_moe", "lfm2_vl", "llava", "idefics3", "smolvlm", "internvl",
)  # fmt: skip
TINY = dict(reversed((MODELS | ENCODERS).values()))  # the first of each family
TINY |= {"gemma4_unified_text": GEMMA4, "ministral": {"head_dim": 8, "sliding_window": 5}}
LINEAR = {"rope_type": "linear", "factor": 4.0}
WINDOWS = {"layer_types": [SLIDING, FULL, SLIDING], "sliding_window": 3}
# Settings that a family's class may read although it does not save them, or that others have.
ADDED: list[dict[str, Any]] = [
    WINDOWS,
    WINDOWS | {"use_sliding_window": True},
    {"sliding_window": 3},
    {"use_sliding_window": False},
    {"use_sliding_window": True, "sliding_window": 3, "max_window_layers": 1, "layer_types": None},
    {"sliding_window_pattern": 2, "layer_types": None},
    {"rope_scaling": LINEAR},
    {"rope_scaling": LINEAR, "rope_parameters": None},
    {"rope_parameters": LINEAR},
    {"rope_theta": 50.0},
    {"rope_theta": 50.0, "rope_parameters": None},
    {"rope_theta": 50.0, "rope_parameters": {SLIDING: LINEAR, FULL: LINEAR}},
    {"rope_local_base_freq": 50.0, "rope_parameters": None},
    {"partial_rotary_factor": 0.5},
    {"hidden_act": "gelu"},
    {"hidden_activation": "gelu"},
    {"norm_topk_prob": False},
    {"final_logit_softcapping": 1.0},
    {"attn_logit_softcapping": 1.0},
    {"rms_norm_eps": 0.1},
    {"norm_eps": 0.1},
    {"layer_norm_eps": 0.1},
    {"mlp_only_layers": [0]},
    {"decoder_sparse_step": 2},
    {"num_attention_heads": 2},
    {"is_causal": False},
    {"is_causal": True},
    {"is_decoder": True},
]


def write_config(path: Path, config: dict[str, Any]) -> None:
    (path / "config.json").write_text(json.dumps(config))


def read_config(path: Path) -> dict[str, Any]:
    return dict(json.loads(read_text_files(path)["config.json"]))


def reference(path: Path, model: torch.nn.Module, tokens: torch.Tensor = TOKENS) -> Any:
    """transformers' output for a model's weights with the config in a directory."""
    from transformers import AutoConfig, AutoModel, AutoModelForCausalLM

    config = AutoConfig.from_pretrained(path)
    auto = AutoModel if config.model_type in ENCODERS else AutoModelForCausalLM
    loaded = auto.from_config(config, attn_implementation="eager").eval()
    loaded.load_state_dict(model.state_dict())
    with torch.no_grad():
        output = loaded(tokens, use_cache=False, return_dict=True)
    return output["logits" if "logits" in output else "last_hidden_state"].numpy()


@pytest.mark.parametrize("family", [*DEFAULTS, *MULTIMODAL])
def test_every_key_of_transformers_class_is_known(family: str) -> None:
    from transformers import CONFIG_MAPPING

    config = CONFIG_MAPPING[family]().to_dict()
    unset = [key for key, value in config.items() if value is None]
    config |= dict.fromkeys([*unset, *CONFIG_MAPPING[family].attribute_map], 1)
    assert not unsupported_keys(config)


def changes_of(config: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for key, value in config.items():
        if key == "tie_word_embeddings" or key.endswith("_token_id"):  # these need other weights
            continue
        if isinstance(value, bool):
            yield {key: not value}
        elif isinstance(value, int | float):
            yield {key: 2 * value or 1}
    yield from ADDED


@pytest.mark.more
@pytest.mark.ci_cases("mistral")
@pytest.mark.parametrize("family", FAMILIES)
def test_a_changed_key_has_the_effect_that_it_has_in_transformers(
    family: str, tmp_path: Path
) -> None:
    model = saved(tmp_path, family, TINY[family])
    config, compared = read_config(tmp_path), 0
    unchanged, usual = design(config), outputs(runner(tmp_path), TOKENS)
    for change in changes_of(config):
        write_config(tmp_path, config | change)
        try:
            check_settings(tmp_path)
        except SpecError:
            continue
        try:
            wanted = reference(tmp_path, model)
        except Exception:  # it contradicts the other keys, or the weights
            continue
        is_same = design(read_config(tmp_path)) == unchanged
        found = usual if is_same else outputs(runner(tmp_path), TOKENS)
        np.testing.assert_allclose(found, wanted, atol=1e-4, err_msg=str(change))
        compared += 1
    assert compared > len(ADDED) / 2


@pytest.mark.medium
@pytest.mark.parametrize(
    ("family", "change"),
    [
        ("mistral", WINDOWS),
        ("smollm3", WINDOWS),
        ("gemma3_text", {"rope_scaling": LINEAR}),
        ("gemma4_text", {"rope_theta": 50.0, "rope_parameters": {SLIDING: LINEAR, FULL: LINEAR}}),
        ("gpt_oss", {"use_sliding_window": False, "norm_topk_prob": False, "mlp_only_layers": [0]}),
        ("qwen3_5_moe_text", {"norm_topk_prob": False, "decoder_sparse_step": 2}),
        ("gpt2", {"num_attention_heads": 2}),
    ],
)
def test_keys_that_a_family_reads_in_its_own_way(
    family: str, change: dict[str, Any], tmp_path: Path
) -> None:
    model = saved(tmp_path, family, TINY[family])
    write_config(tmp_path, read_config(tmp_path) | change)
    check_settings(tmp_path)
    found = outputs(runner(tmp_path), TOKENS)
    np.testing.assert_allclose(found, reference(tmp_path, model), atol=1e-4)


def test_yarn_extends_the_context(tmp_path: Path) -> None:
    settings = {"head_dim": 8, "max_position_embeddings": 20, "rope_parameters": YARN}
    model, tokens = saved(tmp_path, "qwen3", settings), TOKENS.repeat(1, 4)
    found = outputs(runner(tmp_path, context=64), tokens)
    np.testing.assert_allclose(found, reference(tmp_path, model, tokens), atol=1e-4)
    assert design(read_config(tmp_path), 64).spec["inputs"]["tokens"]["shape"] == [64]
    with pytest.raises(SpecError, match=r"up to 64 tokens, not 65: .* max_position_embeddings"):
        design(read_config(tmp_path), 65)


@pytest.mark.parametrize(
    "leftovers",
    [
        {"is_llama_config": True, "rope_interleaved": False, "transformers.js_config": {"a": 1}},
        {"unsloth_fixed": True, "unsloth_version": "2025.12.5", "model_name": "unsloth/model"},
        {"_attn_implementation_autoset": True, "torchscript": False, "pruned_heads": {}},
        {"do_sample": False, "top_k": 50, "num_beams": 1, "max_length": 20, "prefix": None},
        {"rope_scaling": {"rope_type": "yarn", "factor": 4.0, "attn_factor": 0.88}},
    ],
)
def test_leftovers_of_other_programs_are_accepted(
    leftovers: dict[str, Any], tmp_path: Path
) -> None:
    write_config(tmp_path, {"model_type": "llama", **LLAMA, **leftovers})
    check_settings(tmp_path)
    assert list(read_text_files(tmp_path)) == ["config.json"]


@pytest.mark.parametrize(
    ("change", "key"),
    [
        ({"scale_emb": 12}, "scale_emb"),
        ({"use_rope": False}, "use_rope"),
        ({"rope_interleaved": True}, "rope_interleaved"),
        ({"transformers_weights": "other.safetensors"}, "transformers_weights"),
        ({"rope_scaling": LINEAR | {"alpha": 1000}}, "alpha"),
        ({"model_type": "llava", "text_config": {"model_type": "llama", "mup": 2}}, "mup"),
        ({"model_type": "llava", "text_config": {"model_type": "llama"}, "mup": 2}, "mup"),
        ({"num_beams": 4}, "num_beams"),
    ],
)
def test_other_keys_are_refused_by_name(change: dict[str, Any], key: str, tmp_path: Path) -> None:
    write_config(tmp_path, {"model_type": "llama", **LLAMA, **change})
    with pytest.raises(SpecError, match=rf"^config.json sets {key}=.* with --ignore {key}$"):
        check_settings(tmp_path)
    check_settings(tmp_path, [key])


@pytest.mark.parametrize(
    ("family", "change"),
    [
        ("qwen3", {"rope_scaling": LINEAR, "rope_parameters": {"rope_theta": 1e6}}),
        ("gemma3_text", {"rope_parameters": LINEAR}),
        ("gemma4_text", {"rope_scaling": LINEAR}),
    ],
)
def test_rope_settings_in_the_wrong_place_are_refused(
    family: str, change: dict[str, Any], tmp_path: Path
) -> None:
    write_config(tmp_path, {"model_type": family, **change})
    with pytest.raises(SpecError, match=r"(into|within) rope_parameters$"):
        check_settings(tmp_path)


def test_a_stored_config_keeps_its_layers() -> None:
    """Version 0.7.0 stored such a config, and gave all layers the window."""
    config = {"model_type": "mistral", **LLAMA, "sliding_window": 3}
    graph, _ = network_of(Preview(config, "float32"), "lm")
    assert is_design(graph, config | WINDOWS | {"scale_emb": 12})
