"""The published model that a network descends from, and that model's licence.

An import records both in the network's config.json, since earlier versions refuse further files.
Adapters, merged networks and releases inherit the record, also if an earlier version makes them.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any, Self

import yaml

from p2pnet.base.text import printable
from p2pnet.data.splits import CARD, FRONT_MATTER
from p2pnet.errors import UsageError, file_errors
from p2pnet.features.language.checkpoints.gguf_header import read_header
from p2pnet.features.language.checkpoints.model_files import read_text
from p2pnet.features.language.export.base_model import (
    is_hub_id,
    name_of_checkpoint,
    recorded_hub_id,
)
from p2pnet.features.language.models.config_json import CONFIG, parse_object

logger = logging.getLogger(__name__)

PROVENANCE_KEY = "p2pnet_provenance"
GGUF_PROVENANCE_PREFIXES = ("general.base_model.", "general.license")
_PROVENANCE_CHARS_MAX = 300  # of each value
# The keys of a model card's metadata, and those of a GGUF file.
_LICENSE_KEYS = {
    "license": "general.license",
    "license_name": "general.license.name",
    "license_link": "general.license.link",
}


@dataclass(frozen=True, slots=True)
class Provenance:
    """What is unknown is empty, and so is everything for a model that was trained from scratch.

    Attributes:
        base_model: its id on the Hugging Face Hub, or else the name of its file or directory.
        license, license_name, license_link: as in the metadata of its model card.
    """

    base_model: str = ""
    license: str = ""
    license_name: str = ""
    license_link: str = ""

    @classmethod
    def of(cls, files: Mapping[str, str]) -> Self:
        """Reads it from a network's text files. Earlier versions recorded only a name."""
        config = parse_object(CONFIG, files.get(CONFIG, "{}"))
        recorded = config.get(PROVENANCE_KEY)
        if not isinstance(recorded, dict):
            recorded = {"base_model": recorded_hub_id(config)}
        return cls._parse(recorded)

    @classmethod
    def of_checkpoint(cls, path: Path) -> Self:
        """Reads it from a directory's model card, or from a GGUF file's header."""
        name, _ = name_of_checkpoint(path)
        metadata = _card_metadata(path / CARD) if path.is_dir() else _gguf_license(path)
        return cls._parse({**metadata, "base_model": name})

    @classmethod
    def _parse(cls, values: Mapping[str, Any]) -> Self:
        return cls(**{field.name: _as_text(values.get(field.name)) for field in fields(cls)})

    def added_to(self, files: Mapping[str, str]) -> dict[str, str]:
        """A network's text files with this record instead of any other."""
        config = without_provenance(parse_object(CONFIG, files[CONFIG]))
        if known := {key: value for key, value in asdict(self).items() if value}:
            config[PROVENANCE_KEY] = known
        return {**files, CONFIG: json.dumps(config, indent=2)}

    @property
    def license_shown(self) -> str:
        """The licence's name, for people. The Hub files those that it lacks under `other`."""
        return self.license_name or self.license or "unknown"

    def gguf_values(self) -> dict[str, Any]:
        """The metadata that llama.cpp's converter would take from a model card."""
        values = {name: getattr(self, key) for key, name in _LICENSE_KEYS.items()}
        if self.base_model:
            values["general.base_model.count"] = 1
            values["general.base_model.0.name"] = self.base_model
        if is_hub_id(self.base_model):
            values["general.base_model.0.repo_url"] = f"https://huggingface.co/{self.base_model}"
        return {name: value for name, value in values.items() if value}


def without_provenance(config: Mapping[str, Any]) -> dict[str, Any]:
    """A config without the record."""
    return {key: value for key, value in config.items() if key != PROVENANCE_KEY}


def _as_text(value: object) -> str:
    if isinstance(value, list):  # a model may have several licences
        value = ", ".join(each for each in value if isinstance(each, str))
    return printable(value[:_PROVENANCE_CHARS_MAX]).strip() if isinstance(value, str) else ""


def _card_metadata(card: Path) -> dict[str, Any]:
    try:
        header = FRONT_MATTER.match(read_text(card) or "")
        metadata = yaml.safe_load(header[1]) if header else None
    except (UsageError, yaml.YAMLError, ValueError, RecursionError):
        logger.warning("%s cannot be parsed, so the model's licence is recorded as unknown", card)
        return {}
    return metadata if isinstance(metadata, dict) else {}


def _gguf_license(path: Path) -> dict[str, Any]:
    with file_errors(f"{path} cannot be read", as_=UsageError), path.open("rb") as file:
        values = read_header(file.read, str(path)).values
    return {key: values.get(name) for key, name in _LICENSE_KEYS.items()}
