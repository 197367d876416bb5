"""The name by which an exported adapter refers to its base model.

It is kept in the network's config.json.
"""

from __future__ import annotations

import json
import logging
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pnet.base.redaction import public_name
from p2pnet.language.models.config_json import CONFIG, SETTINGS, parse_object

logger = logging.getLogger(__name__)

_NAME, _REVISION = "_name_or_path", "p2pnet_revision"
ADAPTER_KEY = "p2pnet_adapter"  # see `released_adapter`
_HUB_ID = re.compile(r"\w[\w.-]*/\w[\w.-]*", re.ASCII)
# The Hub still serves its oldest models by names without an owner.
_OWNERLESS_HUB_ID = re.compile(r"(distil)?gpt2.*|(distil|xlm-)?(bert|roberta)-(base|large).*", re.I)
_CACHED = re.compile(r".*/models--([\w.-]+?)--([\w.-]+)/snapshots/([0-9a-f]{40})/?", re.ASCII)
_PLACE_KEY = re.compile(r".*(name_or_path|_file|_path|_dir)")
_LOCAL_PATH = re.compile(r"(~?/|[A-Z]:\\)\w[^\n]*[/\\][^\n]*")


def name_of_checkpoint(path: Path) -> tuple[str, str]:
    """A checkpoint's id and revision on the Hugging Face Hub, or else the last part of its path.

    Its own `_name_or_path`, like a GGUF file's `general.base_model`, names the model that its
    training started from, which has other weights.
    """
    path = Path(os.path.abspath(path.expanduser()))  # links in the Hub's cache lead to hashes
    if cached := _CACHED.fullmatch(path.as_posix()):
        return f"{cached[1]}/{cached[2]}", cached[3]
    return public_name(str(path)).removesuffix(".gguf"), ""


def hub_snapshot_of(file: Path) -> Path | None:
    """The directory in the Hub's cache that has a file's repository, if the file is there."""
    folders = Path(os.path.abspath(file)).parents
    return next((folder for folder in folders if _CACHED.fullmatch(folder.as_posix())), None)


def named(files: Mapping[str, str], name: str, revision: str = "") -> dict[str, str]:
    """A checkpoint's text files with this name, or with none for ""."""
    if CONFIG not in files:
        return dict(files)
    config = without_name(parse_object(CONFIG, files[CONFIG]))
    config |= {key: value for key, value in ((_NAME, name), (_REVISION, revision)) if value}
    return {**files, CONFIG: json.dumps(config, indent=2)}


def without_paths(files: Mapping[str, str]) -> dict[str, str]:
    """A checkpoint's text files without the paths that transformers saves in its settings."""
    public = dict(files)
    for name in (name for name in SETTINGS if name in files):
        settings = parse_object(name, files[name])
        if (kept := _without_paths(settings)) != settings:
            public[name] = json.dumps(kept, indent=2)
    return public


def _without_paths(settings: Mapping[str, Any]) -> dict[str, Any]:
    def is_path(key: str, value: Any) -> bool:
        if not isinstance(value, str) or key == "content" or key.endswith("_token"):
            return False
        is_place = _PLACE_KEY.fullmatch(key) and re.search(r"[/\\]", value)
        return bool(_LOCAL_PATH.fullmatch(value) or (is_place and not _HUB_ID.fullmatch(value)))

    return {
        key: _without_paths(value) if isinstance(value, dict) else value
        for key, value in settings.items()
        if not is_path(key, value)
    }


def without_name(config: Mapping[str, Any]) -> dict[str, Any]:
    """A config without what refers to one network."""
    return {key: config[key] for key in config if key not in (_NAME, _REVISION, ADAPTER_KEY)}


def base_model_of(adapter: str, config: Mapping[str, Any]) -> tuple[str, str | None]:
    """The name and revision of an adapter's base model.

    Earlier versions recorded none; then it is the base network's name, by its adapter's default.
    """
    name = config.get(_NAME)
    if not isinstance(name, str) or not name or Path(name).is_absolute():
        return re.sub(r"-adapter(-\d+)?$", "", adapter), None
    return name, config.get(_REVISION)


def name_for_peft(name: str, revision: str | None) -> str:
    """Spells a base model's name so that PEFT loads no other model; warns if it still may."""
    if is_hub_id(name) and not revision:
        logger.warning(
            "the adapter names the base model %s, which a version before 0.5.0 took from an "
            "imported directory's config.json: if that directory was a fine-tune of it, load the "
            "directory yourself, and pass it to `PeftModel.from_pretrained`", name,
        )  # fmt: skip
    is_ambiguous = not is_hub_id(name) and _OWNERLESS_HUB_ID.fullmatch(name)
    return f"./{name}" if is_ambiguous else name


def warn_of_other_base(trained_on: str, config: Mapping[str, Any]) -> None:
    """Warns if an imported adapter names another model on the Hub than its new base's config."""
    base = str(config.get(_NAME))
    if is_hub_id(trained_on) and is_hub_id(base) and trained_on.lower() != base.lower():
        logger.warning(
            "this adapter was trained on %s, but --base-model is %s: unless both have the same "
            "weights, import the former and name that", trained_on, base,
        )  # fmt: skip


def is_hub_id(name: str) -> bool:
    """Whether a name has the form `owner/name`."""
    return _HUB_ID.fullmatch(name) is not None


def recorded_hub_id(config: Mapping[str, Any]) -> str:
    """The model on the Hub that a network's config names, or its released adapter; else ""."""
    adapter = config.get(ADAPTER_KEY)
    name = str(adapter.get("base") if isinstance(adapter, dict) else config.get(_NAME))
    return name if is_hub_id(name) else ""
