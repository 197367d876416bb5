"""Refuses to import a checkpoint with settings that would be ignored.

Only imports are checked, so that networks stored by earlier versions still open.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from p2pnet.errors import SpecError
from p2pnet.language.checkpoints.model_files import ADAPTER_CONFIG, read_text, read_text_files
from p2pnet.language.models import config_keys, generation_keys
from p2pnet.language.models.config_json import CONFIG, ENCODERS, GENERATION, parse_object
from p2pnet.language.models.config_rewrites import check_rope_keys
from p2pnet.language.models.families import design

_SETTINGS_SHOWN_MAX = 5


def check_settings(path: Path, ignored: Collection[str] = ()) -> None:
    """Raises SpecError unless all that a directory says about its model is applied.

    Args:
        ignored: keys, or ADAPTER_CONFIG, that the user has chosen to ignore.
    """
    files = read_text_files(path)
    text_config = parse_object(CONFIG, files[CONFIG])
    design(text_config)  # its errors say more
    if (path / ADAPTER_CONFIG).exists() and ADAPTER_CONFIG not in ignored:
        raise SpecError(
            "this checkpoint has both a model and an adapter, which may be merged into it already: "
            f"import the model with --ignore {ADAPTER_CONFIG}, and then, unless it is merged, the "
            "adapter from the same path with --base-model NETWORK"
        )
    check_config(parse_object(CONFIG, read_text(path / CONFIG) or "{}"), ignored)
    check_rope_keys(text_config)
    if text_config["model_type"] not in ENCODERS:
        generation = parse_object(GENERATION, files.get(GENERATION, "{}"))
        file = GENERATION if (path / GENERATION).exists() else CONFIG
        _refuse(file, generation_keys.unsupported_keys(generation), ignored)


def check_config(config: Mapping[str, Any], ignored: Collection[str] = ()) -> None:
    """Raises SpecError for the keys of a config.json that p2pnet does not know."""
    _refuse(CONFIG, config_keys.unsupported_keys(config), ignored)


def listed(settings: Mapping[str, Any]) -> str:
    """Settings for an error message."""
    named = [f"{key[:60]}={value!r:.40}" for key, value in settings.items()]
    more = f" and {len(named) - _SETTINGS_SHOWN_MAX} more" if named[_SETTINGS_SHOWN_MAX:] else ""
    return ", ".join(named[:_SETTINGS_SHOWN_MAX]) + more


def _refuse(file: str, unsupported: Mapping[str, Any], ignored: Collection[str]) -> None:
    if left := {key: value for key, value in unsupported.items() if key not in ignored}:
        flags = " ".join(f"--ignore {key[:60]}" for key in list(left)[:_SETTINGS_SHOWN_MAX])
        raise SpecError(
            f"{file} sets {listed(left)}, which p2pnet cannot apply, so the model's output may not "
            f"be what its authors intend: to accept that, run `p2pnet import` with {flags}"
        )
