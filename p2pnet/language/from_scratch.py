"""Reads the config and the tokenizer of a model that is to be pre-trained, and no weights."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from p2pnet.base.tasks import cancellable
from p2pnet.client.connection import with_timeout
from p2pnet.client.session import Session
from p2pnet.errors import UsageError
from p2pnet.graph.compiler import from_json
from p2pnet.language.checkpoints import hub, model_files
from p2pnet.language.checkpoints.gguf import GgufFile
from p2pnet.language.checkpoints.random_weights import RandomWeights
from p2pnet.language.checkpoints.settings_check import check_config
from p2pnet.language.import_export import files_of
from p2pnet.language.models.config_json import CONFIG, parse_object
from p2pnet.language.models.config_rewrites import check_rope_keys
from p2pnet.language.models.families import design
from p2pnet.language.models.pretraining import pretraining_files
from p2pnet.platforms.paths import has_separator

logger = logging.getLogger(__name__)

_TOKENIZER = "tokenizer.json"
_DROPOUTS = ("attention_dropout", "attn_pdrop", "embd_pdrop", "resid_pdrop")


async def new_model(
    session: Session, path: Path, tokenizer: str, seed: int, ignored: Collection[str] = ()
) -> RandomWeights:
    """A model with random weights.

    Args:
        path: a config.json, or a model whose config is used.
        tokenizer: a model or an imported network; "": the model at `path`.
        ignored: see `check_settings`.

    Raises:
        UsageError: the config or the tokenizer cannot be found or read.
        SpecError: they are not supported, or contradict each other.
    """
    files = await cancellable(_text_files, path)
    if CONFIG not in files:
        raise UsageError(
            f"there is no config at {path}: give a config.json, a checkpoint's directory, or a "
            "model on the Hugging Face hub (owner/name)"
        )
    config = parse_object(CONFIG, files[CONFIG])
    if tokenizer:
        files = await _tokenizer_files(session, tokenizer)
    elif _TOKENIZER not in files:
        raise UsageError(
            "a new model needs a tokenizer: name a model that has one with --tokenizer, such as "
            "HuggingFaceTB/SmolLM2-135M-Instruct"
        )
    model = await asyncio.to_thread(lambda: RandomWeights(pretraining_files(config, files), seed))
    check_config(model.config, ignored)
    check_rope_keys(model.config)
    _warn_of_differences(model.config)
    return model


def _text_files(path: Path) -> dict[str, str]:
    """The text files of a model or a lone config, by name; empty if there is no such thing."""
    path = path.expanduser()
    if hub.is_name(path) and path.suffix != ".json":
        path = hub.download_text_files(path.as_posix())
    if path.is_dir():
        return model_files.read_stored_files(path)
    if path.suffix == ".gguf" and path.exists():
        return GgufFile(path).files
    text = model_files.read_text(path)
    return {} if text is None else {CONFIG: text}


async def _tokenizer_files(session: Session, name: str) -> dict[str, str]:
    files = await cancellable(_text_files, Path(name))
    if _TOKENIZER not in files and not has_separator(name):
        network = await with_timeout(session.look_up(name))
        if network is not None:
            files = await files_of(session, from_json((await session.status(network)).graph))
    if _TOKENIZER not in files:
        raise UsageError(
            f"there is no tokenizer at {name}: give a directory with {_TOKENIZER}, a model on the "
            "Hugging Face hub (owner/name), or the name of an imported network"
        )
    return files


def _warn_of_differences(config: Mapping[str, Any]) -> None:
    """Logs what transformers would do in training, and p2pnet does not."""
    if ignored := [f"{key}={config[key]}" for key in _DROPOUTS if config.get(key)]:
        logger.warning("the config sets %s, but training is without dropout", ", ".join(ignored))
    if any(node["type"] == "Router" for node in design(config).spec["nodes"]):
        logger.warning(
            "there is no auxiliary load-balancing loss, so this mixture of experts may learn to "
            "use only some of its experts"
        )
