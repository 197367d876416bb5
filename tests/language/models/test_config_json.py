"""A key that config.json omits has the same default as in the installed transformers."""

import copy
from typing import Any

import pytest
from model_families import ENCODERS, LLAMA, LONGROPE, MODELS
from scale import first

from p2pnet.language.models.config_json import DEFAULTS
from p2pnet.language.models.families import design, text_part

CONFIGS = MODELS | ENCODERS | {"longrope": ("phi3", LONGROPE)}
# Without these keys, transformers' defaults describe a model that is not supported.
REQUIRED: dict[str, dict[str, Any]] = {
    "granitemoehybrid": {
        "layer_types": ["attention"] * 32,
        "num_local_experts": 0,
        "position_embedding_type": "rope",
    }
}


def completed(config: dict[str, Any]) -> dict[str, Any]:
    """The config with all the defaults that transformers fills in."""
    from transformers import CONFIG_MAPPING

    return CONFIG_MAPPING[config["model_type"]].from_dict(copy.deepcopy(config)).to_dict()


def network(config: dict[str, Any]) -> object:
    found = design(text_part({"text_config": config}))
    return found.spec, found.sources


@pytest.mark.parametrize("family", DEFAULTS)
def test_a_config_with_nothing_but_its_family(family: str) -> None:
    config = {"model_type": family, **REQUIRED.get(family, {})}
    assert network(config) == network(completed(config))


@pytest.mark.parametrize("name", first(CONFIGS))
def test_a_config_without_any_one_key(name: str) -> None:
    family, settings = CONFIGS[name]
    sizes = {"hidden_size": 256, "num_attention_heads": 32} if name != "longrope" else {}
    whole = completed(
        {"model_type": family, **({} if family == "gpt2" else LLAMA | sizes), **settings}
    )
    compared = 0
    optional = whole.keys() - REQUIRED.get(family, {})
    for key in optional - {"model_type"}:
        config = {other: value for other, value in whole.items() if other != key}
        try:
            wanted = network(completed(config))
        except Exception:  # the default does not fit the other keys
            continue
        assert network(config) == wanted, key
        compared += 1
    assert compared >= len(optional) - 5


@pytest.mark.parametrize(
    "text",
    [
        {"hidden_size": 2560, "intermediate_size": 10240, "num_hidden_layers": 34},
        {"model_type": "gemma3_text", "num_attention_heads": 32, "query_pre_attn_scalar": 168},
    ],
)
def test_gemma_3_as_published(text: dict[str, Any]) -> None:
    scaled = {"rope_scaling": {"factor": 8.0, "rope_type": "linear"}, "sliding_window": 1024}
    config = {"model_type": "gemma3", "text_config": text | scaled}
    assert design(text_part(config)) == design(completed(config)["text_config"])
