"""The public API and command line may only grow, so that users' programs keep working.

After an addition, regenerate public_api.json with `python tests/test_public_api.py`.
"""

from __future__ import annotations

import inspect
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest

import p2pnet
from p2pnet import errors
from p2pnet.cli import cli
from p2pnet.data import corpora, datasets

FILE = Path(__file__).parent / "public_api.json"
CALLS: dict[str, Any] = {
    **{f"p2pnet.{name}": getattr(p2pnet, name) for name in p2pnet.__all__},
    **{
        f"p2pnet.errors.{name}": thing
        for name, thing in vars(errors).items()
        if inspect.isclass(thing) and thing.__module__ == errors.__name__
    },
    "p2pnet.data.datasets.batches": datasets.batches,
    "p2pnet.data.datasets.open_data": datasets.open_data,
    "p2pnet.data.corpora.open_text": corpora.open_text,
    "p2pnet.data.corpora.samples": corpora.samples,
}


def all_commands(command: click.Command, path: tuple[str, ...] = ()) -> Iterator[tuple[str, Any]]:
    """Every command with its full name, such as ("dht get", command)."""
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from all_commands(subcommand, (*path, name))
    if path:
        yield " ".join(path), command


def parameters(call: Any) -> list[str]:
    """The parameter names in order, as "x=" if optional and "*, x" if keyword-only."""
    try:
        found = inspect.signature(call).parameters.values()
    except (TypeError, ValueError):  # not callable
        return []
    stars = {inspect.Parameter.VAR_POSITIONAL: "*", inspect.Parameter.VAR_KEYWORD: "**"}
    return [
        stars.get(p.kind, "")
        + ("*, " if p.kind is p.KEYWORD_ONLY else "")
        + p.name
        + ("" if p.default is p.empty else "=")
        for p in found
        if p.name != "self"
    ]


def surface() -> dict[str, list[str]]:
    """Each command with its options and arguments, and each callable with its parameters."""
    out = {
        f"p2pnet {words}": [word for p in command.params for word in (*p.opts, *p.secondary_opts)]
        for words, command in all_commands(cli)
    }
    for name, call in CALLS.items():
        out[name] = parameters(call)
        if inspect.isclass(call):
            for attribute in dir(call):
                if not attribute.startswith("_") and not hasattr(Exception, attribute):
                    out[f"{name}.{attribute}"] = parameters(getattr(call, attribute))
    return out


def test_nothing_is_removed_or_changed_incompatibly() -> None:
    current = surface()
    for name, recorded in json.loads(FILE.read_text()).items():
        assert name in current
        missing = [word for word in recorded if word not in current[name]]
        assert not missing, name
        if not name.startswith("p2pnet "):
            needed = [word for word in current[name] if word[-1] != "=" and word[0] != "*"]
            assert all(word in recorded for word in needed), f"{name} has a new required parameter"
            positional = [word for word in recorded if not word.startswith("*")]
            assert current[name][: len(positional)] == positional, f"{name}: the order changed"


def test_every_addition_is_recorded() -> None:
    assert surface().keys() == json.loads(FILE.read_text()).keys(), (
        f"after an addition: python tests/{Path(__file__).name}"
    )


@pytest.mark.parametrize("words", [words for words, _ in all_commands(cli)])
def test_every_command_and_option_has_help(words: str) -> None:
    command = dict(all_commands(cli))[words]
    assert command.get_short_help_str()
    for parameter in command.params:
        if isinstance(parameter, click.Option) and not parameter.hidden:
            assert parameter.help, f"{words} {parameter.opts[0]}"


def test_public_classes_load_no_heavy_library() -> None:
    code = "import sys; from p2pnet import Client; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"gguf", "pydantic", "torch"} & {*loaded}


if __name__ == "__main__":
    lines = [f"{json.dumps(name)}: {json.dumps(words)}" for name, words in surface().items()]
    FILE.write_text("{\n" + ",\n".join(sorted(lines)) + "\n}\n")
