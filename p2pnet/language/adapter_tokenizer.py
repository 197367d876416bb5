"""An imported adapter's own tokenizer, chat template and generation config."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pnet.errors import SpecError
from p2pnet.language.checkpoints import model_files
from p2pnet.language.checkpoints.model_files import TEMPLATE, TOKENIZER_CONFIG, templates_in
from p2pnet.language.checkpoints.settings_check import listed
from p2pnet.language.export.base_model import without_paths
from p2pnet.language.export.text_files import TOKENIZER, with_end_tokens
from p2pnet.language.models.config_json import CONFIG, GENERATION, POOLING, Config, parse_object
from p2pnet.language.models.generation_keys import unsupported_keys
from p2pnet.language.text.tokenizer import DRAFT_MODEL_KEY, PretrainedTokenizer

_SPECIAL = "special_tokens_map.json"


def with_tokenizer_of(base: Mapping[str, str], path: Path) -> dict[str, str]:
    """A model's text files, overridden by those in an adapter's directory.

    They stay the same if the adapter's say nothing new, as when it was exported from this model.

    Raises:
        SpecError: the adapter's files have settings or tokens that cannot be applied.
    """
    own = without_paths(model_files.read_stored_files(path))
    model_files.check_embedding(path)
    own.pop(CONFIG, None)  # as in PEFT, the layers are those of the base model
    if not own:
        return dict(base)
    files = _with_tokenizer(base, own)
    if GENERATION in own:
        files[GENERATION] = json.dumps(_generation_config(base, own), indent=2)
    if POOLING in own:
        files[POOLING] = own[POOLING]
    before, after = PretrainedTokenizer(base), PretrainedTokenizer(files)
    _check_tokens(before, after, parse_object(CONFIG, base[CONFIG]))
    exported = with_end_tokens(base, before)
    known = (_behaviour(base, before), _behaviour(exported, PretrainedTokenizer(exported)))
    return dict(base) if _behaviour(files, after) in known else files


def _with_tokenizer(base: Mapping[str, str], own: Mapping[str, str]) -> dict[str, str]:
    """A whole tokenizer replaces the model's, and lone settings override single ones."""
    files = {name: text for name, text in base.items() if name != TEMPLATE}
    settings = _settings(base, TOKENIZER_CONFIG)
    if TOKENIZER in own:
        files[TOKENIZER] = own[TOKENIZER]
        settings.pop("added_tokens_decoder", None)
    if TOKENIZER in own and TOKENIZER_CONFIG in own:
        settings = {}
        files.pop(_SPECIAL, None)
    settings |= _settings(own, _SPECIAL)
    settings |= {key: value for key, value in _settings(own, TOKENIZER_CONFIG).items() if value}
    if templates := templates_in(own) or templates_in(base):
        settings["chat_template"] = templates
    return files | {TOKENIZER_CONFIG: json.dumps(settings, indent=2)}


def _generation_config(base: Mapping[str, str], own: Mapping[str, str]) -> dict[str, Any]:
    theirs, given = _settings(base, GENERATION), _settings(own, GENERATION)
    given.pop(DRAFT_MODEL_KEY, None)  # it may name a network of another swarm
    changed = {key: value for key, value in given.items() if value != theirs.get(key)}
    if unsupported := unsupported_keys(changed):
        raise SpecError(
            f"the adapter's {GENERATION} sets {listed(unsupported)}, which p2pnet cannot apply: "
            "remove that from the file"
        )
    kept = {key: theirs[key] for key in ("eos_token_id", DRAFT_MODEL_KEY) if key in theirs}
    return kept | given


def _check_tokens(
    before: PretrainedTokenizer, after: PretrainedTokenizer, config: Mapping[str, Any]
) -> None:
    rows = Config(config, config["model_type"]).whole("vocab_size")
    if after.size > max(rows, before.size):
        raise SpecError(
            f"the adapter's tokenizer has {after.size} tokens, but the model has embeddings for "
            f"{rows}: import the model that it was trained on, and name that with --base-model"
        )
    (model, special), (_, earlier) = after.definition(), before.definition()
    for name, text in special.items():
        if text != earlier.get(name) and model.token_to_id(text) is None:
            raise SpecError(
                f"the adapter's {name} {text[:60]!r} is not in the vocabulary: save the tokenizer "
                "that it was trained with into its directory"
            )


def _behaviour(files: Mapping[str, str], tokenizer: PretrainedTokenizer) -> tuple[object, ...]:
    """All that a model's text files decide."""
    model, special = tokenizer.definition()
    encoding = model.to_str(), model.encode_special_tokens, special, templates_in(files)
    return *encoding, tokenizer.ends, tokenizer.advice, tokenizer.suppressed, tokenizer.pooling


def _settings(files: Mapping[str, str], name: str) -> dict[str, Any]:
    return parse_object(name, files.get(name, "{}"))
