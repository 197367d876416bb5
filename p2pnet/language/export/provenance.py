"""The published model that a network descends from, and that model's licence.

An import records both in the network's config.json. Adapters, merged networks and releases inherit
the record.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Self

import yaml

from p2pnet.base.text import printable
from p2pnet.data.splits import CARD, FRONT_MATTER
from p2pnet.errors import UsageError, file_errors
from p2pnet.language.checkpoints.gguf_header import read_header
from p2pnet.language.checkpoints.license_files import (
    LICENSE_BYTES_MAX,
    LICENSE_FILES_MAX,
    license_file_names,
    read_license_files,
)
from p2pnet.language.checkpoints.model_files import read_text
from p2pnet.language.export.base_model import (
    hub_snapshot_of,
    is_hub_id,
    name_of_checkpoint,
    recorded_hub_id,
)
from p2pnet.language.export.licenses import LICENSE_TERMS, LicenseTerms
from p2pnet.language.export.staging import write_beside
from p2pnet.language.models.config_json import CONFIG, parse_object

logger = logging.getLogger(__name__)

PROVENANCE_KEY = "p2pnet_provenance"
GGUF_PROVENANCE_PREFIXES = ("general.base_model.", "general.license")
GGUF_LICENSE_LINK = "general.license.link"
_PROVENANCE_CHARS_MAX = 300  # of each value
_AGREEMENT = re.compile("licen[cs]e|copying|terms", re.IGNORECASE)  # in a file's name
# The keys of a model card's metadata, and those of a GGUF file.
_LICENSE_KEYS = {
    "license": "general.license",
    "license_name": "general.license.name",
    "license_link": GGUF_LICENSE_LINK,
}


@dataclass(frozen=True, slots=True)
class Provenance:
    """What is unknown is empty, and so is everything for a model that was trained from scratch.

    Attributes:
        base_model: its id on the Hugging Face Hub, or else the name of its file or directory.
        license, license_name, license_link: as in the metadata of its model card.
        license_files: the texts of its licence, notice and use policy, by file name.
    """

    base_model: str = ""
    license: str = ""
    license_name: str = ""
    license_link: str = ""
    license_files: Mapping[str, str] = field(default_factory=dict)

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
        """Reads it from a directory, or from a GGUF file's header and the files beside that."""
        folder = path if path.is_dir() else hub_snapshot_of(path)
        if folder is None:  # other files in its directory may belong to other models
            metadata, texts = {}, read_license_files(path.parent, f"{path.name}.")
        else:
            metadata, texts = _card_metadata(folder / CARD), read_license_files(folder)
        if not path.is_dir() and any((in_header := _gguf_license(path)).values()):
            metadata = in_header
        name, _ = name_of_checkpoint(path)
        return cls._parse({**metadata, "base_model": name, "license_files": texts})._with_notice()

    @classmethod
    def _parse(cls, values: Mapping[str, Any]) -> Self:
        texts = {key: _as_text(values.get(key)) for key in ("base_model", *_LICENSE_KEYS)}
        return cls(**texts, license_files=_as_files(values.get("license_files")))

    def _with_notice(self) -> Self:
        """Llama's and Gemma's licences prescribe a notice file, which a checkpoint may lack."""
        notice = self.terms and self.terms.notice
        if not notice or any(name.upper().startswith("NOTICE") for name in self.license_files):
            return self
        return replace(self, license_files={**self.license_files, "NOTICE": f"{notice}\n"})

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

    @property
    def terms(self) -> LicenseTerms | None:
        """The licence's summary, if it is a usual one."""
        names = (name.lower() for name in (self.license, self.license_name))
        return next((LICENSE_TERMS[name] for name in names if name in LICENSE_TERMS), None)

    @property
    def license_file(self) -> str:
        """Which of `license_files` is the licence itself, or ""."""
        if self.license_link in self.license_files:
            return self.license_link
        return next(filter(_AGREEMENT.search, self.license_files), "")

    @property
    def license_url(self) -> str:
        """`license_link` as a URL, or ""."""
        link = self.license_link
        if re.fullmatch(r"[\w.-]+", link) and is_hub_id(self.base_model):  # in its repository
            return f"https://huggingface.co/{self.base_model}/blob/main/{link}"
        return link if link.startswith("https://") else ""

    @property
    def license_text(self) -> str:
        """All `license_files` as one text."""
        return "\n\n".join(f"{name}:\n\n{text}" for name, text in self.license_files.items())

    @property
    def conditions(self) -> str:
        """One line on what the licence asks for; "" if nothing is known of a licence."""
        is_named = self.license_shown != "unknown"
        if not (is_named or self.license_files):
            return ""
        which = f"the licence {self.license_shown}" if is_named else "a licence"
        terms = self.terms or LicenseTerms("follow that licence")
        where = f"see {self.license_file}" if self.license_file else "its text is not included"
        return (
            f"{self.base_model} has {which} ({where}): whoever {terms.binds} it or a model "
            f"derived from it must {terms.duties}"
        )

    def report_conditions(self) -> None:
        """Tells the user the `conditions`, if there are any."""
        if self.conditions:
            logger.warning("%s", self.conditions)

    def write_license_beside(self, model: Path, *, overwrite: bool = False) -> None:
        """Writes MODEL.LICENSE and so on for an exported file; warns if that is impossible."""
        for name, text in self.license_files.items():
            try:
                write_beside(model, name, text, overwrite=overwrite)
            except (UsageError, OSError) as error:
                logger.warning("%s.%s is not written: %s", model, name, error)

    def gguf_values(self) -> dict[str, Any]:
        """The metadata that llama.cpp's converter would take from a model card."""
        values = {name: getattr(self, key) for key, name in _LICENSE_KEYS.items()}
        values[GGUF_LICENSE_LINK] = self.license_url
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


def _as_files(value: object) -> dict[str, str]:
    """Keeps what an import can have recorded, since an export writes these files."""
    if not isinstance(value, dict):
        return {}
    return {
        name: value[name][:LICENSE_BYTES_MAX].encode(errors="replace").decode()
        for name in license_file_names(value)[: LICENSE_FILES_MAX + 1]  # and an added notice
        if isinstance(value[name], str)
    }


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
