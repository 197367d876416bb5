"""Completes a config.json from a tokenizer, and chooses pre-training's optimizer. Sans-I/O."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any

from p2pnet.errors import SpecError
from p2pnet.graph.catalogue.losses_and_optimizers import MUON
from p2pnet.language.checkpoints import dequantization
from p2pnet.language.models.config_json import (
    CAUSAL_LM_CLASSES,
    CONFIG,
    GENERATION,
    POOLING,
    Config,
    parse_object,
)
from p2pnet.language.models.config_rewrites import text_model
from p2pnet.language.text.tokenizer import PretrainedTokenizer

PADDING_MAX = 1024  # unused tokens, with which a vocabulary is rounded up for faster products

# These describe the weights or the code of the model that the config came from.
_NOT_INHERITED = (*dequantization.QUANT_KEYS, "_name_or_path", "auto_map", "transformers.js_config")


def pretraining_files(config: Mapping[str, Any], tokenizer: Mapping[str, str]) -> dict[str, str]:
    """The text files of a new model.

    Args:
        config: its config.json, which may omit the vocabulary size and the special tokens.
        tokenizer: the text files of the model whose tokenizer and chat template it uses.

    Raises:
        SpecError: the family cannot be pre-trained, or the config contradicts the tokenizer.
    """
    config = {key: value for key, value in text_model(config).items() if key not in _NOT_INHERITED}
    family = config.get("model_type")
    if not isinstance(family, str) or family not in CAUSAL_LM_CLASSES:
        raise SpecError(
            f"the model type {family!r} cannot be pre-trained: set the config's model_type to one "
            f"of {', '.join(sorted(CAUSAL_LM_CLASSES))}"
        )
    files = {name: text for name, text in tokenizer.items() if name != POOLING}
    origin = parse_object(CONFIG, files.get(CONFIG, "{}"))
    parsed = PretrainedTokenizer(files)
    size = config["vocab_size"] = _vocab_size(config, origin, parsed.size)
    if family == "gemma4_text":
        config.setdefault("vocab_size_per_layer_input", size)
    special = {
        f"{kind}_token_id": _special_token(kind, config, origin, parsed)
        for kind in ("bos", "eos", "pad")
    }
    config |= special | {"architectures": [CAUSAL_LM_CLASSES[family]]}
    # The other model's sampling defaults do not apply, but its end-of-generation tokens do.
    generation = {key: id for key, id in special.items() if id is not None}
    if len(parsed.ends) > 1:
        generation["eos_token_id"] = sorted(parsed.ends)
    made = {CONFIG: config, GENERATION: generation}
    return files | {name: json.dumps(content, indent=2) for name, content in made.items()}


def _vocab_size(config: Mapping[str, Any], origin: Mapping[str, Any], size: int) -> int:
    given = config.get("vocab_size")
    if given is None:
        return size
    if type(given) is not int or not (
        size <= given <= size + PADDING_MAX or given == origin.get("vocab_size")
    ):
        raise SpecError(
            f"the config has vocab_size {given!r}, but the tokenizer has {size} tokens: remove "
            "vocab_size from the config, or use the tokenizer that it was written for"
        )
    return given


def _special_token(
    kind: str, config: Mapping[str, Any], origin: Mapping[str, Any], tokenizer: PretrainedTokenizer
) -> Any:
    """The config's value for a special token, by default the tokenizer's; None if it has none."""
    key = f"{kind}_token_id"
    known = [id for id in (tokenizer.special_id(kind), origin.get(key)) if id is not None]
    given = config.get(key)
    if given is None:
        return next(iter(known), None)
    ids = given if isinstance(given, list) and kind == "eos" else [given]
    if not all(type(id) is int and 0 <= id < config["vocab_size"] for id in ids):
        problem = "which the tokenizer does not have"
    elif known and given not in known and not (kind == "eos" and tokenizer.ends >= set(ids)):
        problem = f"but the tokenizer's is {known[0]}"
    else:
        return given
    raise SpecError(
        f"the config has {key} {given!r}, {problem}: remove {key} from the config, or use the "
        "tokenizer that it was written for"
    )


def pretraining_optimizer(
    config: Mapping[str, Any], given: Mapping[str, Any] | None
) -> dict[str, Any]:
    """The optimizer for pre-training: Muon or AdamW, for which `given` overrides single settings.

    AdamW's settings are GPT-3's (Brown et al., "Language Models are Few-Shot Learners", 2020),
    whose learning rate falls about inversely with the model's width. Muon's were tuned with
    `benchmarks.community.loss`; its rate keeps the spectral norm of an update constant.
    """
    given = {"type": MUON, **(given or {})}
    if given["type"] not in (MUON, "AdamW"):
        return given
    family = config["model_type"]
    width = Config(config, family).whole("n_embd" if family == "gpt2" else "hidden_size")
    if given["type"] == MUON:
        usual = {"lr": min(0.01, round(0.08 / math.sqrt(width), 4)), "weight_decay": 0.01}
    else:
        usual = {"lr": min(1e-3, round(0.5 / width, 6)), "weight_decay": 0.1}
    return {**usual, "betas": [0.9, 0.95], **given}
