"""Completes a network's config and tokenizer files for other programs. Sans-I/O.

p2pnet infers some facts that transformers, vLLM, llama.cpp and Ollama read only from these files.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from p2pnet.language.checkpoints import dequantization
from p2pnet.language.checkpoints.model_files import TEMPLATE
from p2pnet.language.export.base_model import without_name
from p2pnet.language.export.provenance import without_provenance
from p2pnet.language.models.config_json import (
    CAUSAL_LM_CLASSES,
    CONFIG,
    DEFAULTS,
    GENERATION,
    Config,
    parse_object,
)
from p2pnet.language.text.tokenizer import PretrainedTokenizer

TOKENIZER = "tokenizer.json"
_SETTINGS, _SPECIAL = "tokenizer_config.json", "special_tokens_map.json"
_IDS = ("bos_token_id", "eos_token_id", "pad_token_id")


def exported_config(given: Mapping[str, Any], dtype: str) -> dict[str, Any]:
    """The config.json of a checkpoint that has only the text model, unquantized."""
    public = without_provenance(without_name(given))
    config = {key: public[key] for key in public if key not in dequantization.QUANT_KEYS}
    config["dtype" if "dtype" in config else "torch_dtype"] = dtype
    return completed_config(config)


def completed_config(given: Mapping[str, Any]) -> dict[str, Any]:
    """Makes the text part of a multimodal config describe a model of its own."""
    config, family = dict(given), str(given.get("model_type"))
    if not config.get("architectures") and family in CAUSAL_LM_CLASSES:  # see `text_part`
        config["architectures"] = [CAUSAL_LM_CLASSES[family]]
        if family == "gemma3_text":  # it was published without its defaults, which Ollama lacks
            config = {**DEFAULTS[family], "rms_norm_eps": 1e-6, **config}
    if config.get("mtp_num_hidden_layers"):  # multi-token prediction is not imported
        config["mtp_num_hidden_layers"] = 0
    return config


def unlisted_ends(files: Mapping[str, str], tokenizer: PretrainedTokenizer) -> list[int]:
    """The tokens at which p2pnet ends a reply, but transformers would not."""
    return sorted(tokenizer.ends - set(_listed_ends(_generation_config(files))))


def with_end_tokens(files: Mapping[str, str], tokenizer: PretrainedTokenizer) -> dict[str, str]:
    """Names the token that ends replies in the chat template, which a base model does not list."""
    found, unlisted = dict(files), unlisted_ends(files, tokenizer)
    if not tokenizer.writes or not unlisted:
        return found
    generation = _generation_config(files)
    ends = [*_listed_ends(generation), *unlisted]
    found[GENERATION] = _text(generation | {"eos_token_id": ends})
    # llama.cpp's converter reads only `eos_token`. It must not change if a template prints it.
    reply_ends = set(unlisted) - {tokenizer.special_id("eos")}
    settings = parse_object(_SETTINGS, files.get(_SETTINGS, "{}"))
    if reply_ends and "eos_token" not in f"{files.get(TEMPLATE)}{settings.get('chat_template')}":
        end = tokenizer.definition()[0].get_added_tokens_decoder()[min(reply_ends)].content
        found[_SETTINGS] = _text(settings | {"eos_token": end})
        if _SPECIAL in files:
            found[_SPECIAL] = _text(parse_object(_SPECIAL, files[_SPECIAL]) | {"eos_token": end})
    return found


def adapter_files(files: Mapping[str, str]) -> dict[str, str]:
    """The tokenizer, chat template and end tokens that an adapter was trained with."""
    if TOKENIZER not in files or not (tokenizer := PretrainedTokenizer(files)).converses:
        return {}
    found = with_end_tokens(files, tokenizer)
    found.setdefault(GENERATION, _text(_generation_config(files)))
    config = parse_object(CONFIG, found.pop(CONFIG))
    if tokenizer.size > Config(config, config["model_type"]).whole("vocab_size"):
        # PEFT would add random rows to the embedding for such a tokenizer.
        return {name: found[name] for name in (GENERATION, TEMPLATE) if name in found}
    settings = parse_object(_SETTINGS, found.get(_SETTINGS, "{}"))
    # Without a config.json, transformers cannot infer the class.
    return found | {_SETTINGS: _text({"tokenizer_class": "PreTrainedTokenizerFast"} | settings)}


def _generation_config(files: Mapping[str, str]) -> dict[str, Any]:
    """transformers reads the ids in config.json only if there is no generation config."""
    if GENERATION in files:
        return parse_object(GENERATION, files[GENERATION])
    config = parse_object(CONFIG, files[CONFIG])
    return {key: config[key] for key in _IDS if config.get(key) is not None}


def _listed_ends(generation: Mapping[str, Any]) -> list[int]:
    ends = generation.get("eos_token_id")
    return ends if isinstance(ends, list) else [] if ends is None else [ends]


def _text(settings: Mapping[str, Any]) -> str:
    return json.dumps(settings, indent=2)
