"""Command output: one JSON value, or text for people."""

from __future__ import annotations

import json
import math
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Self

import click

from p2pnet.base.text import printable

_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")  # all but tab and line feed


class Styled(str):
    """A line in colour or bold; see `click.style`. No other line may have escape sequences."""

    def __new__(cls, text: str, **style: Any) -> Self:
        """Styles a text that may come from a peer."""
        return super().__new__(cls, click.style(printable(text), **style))


def print_result(value: Any, as_json: bool, text: str | Iterable[str], none: str = "") -> None:
    """Prints a command's result as JSON or as text. `none` is printed if the text is empty.

    Control characters are replaced, so what peers supply cannot add lines to an iterable `text`.
    """
    if as_json:
        print_json(value)
        return
    for line in text.split("\n") if isinstance(text, str) else text:
        click.echo(line if isinstance(line, Styled) else printable(line))
        none = ""
    if none:
        click.echo(none)


def print_generated(text: str) -> None:
    """Prints a piece of a model's output, which hosts choose. A terminal gets no controls."""
    click.echo(_CONTROLS.sub("", text) if sys.stdout.isatty() else text, nl=False)


def print_json(value: Any) -> None:
    """Prints a JSON value on one line."""
    click.echo(json.dumps(finite(value), allow_nan=False))


def finite(value: Any) -> Any:
    """Replaces NaN and infinity, such as a diverged loss, by None: JSON has neither."""
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, dict):
        return {key: finite(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [finite(inner) for inner in value]
    return value


def show_key(path: Path, whose: str, as_json: bool) -> None:
    """Prints the public key for a private key file, creating the file if it is missing.

    `whose` is the JSON key for the public key.
    """
    from p2pnet.net import identity

    public = identity.load_or_create(path).peer_id
    print_result({whose: public, "file": str(path)}, as_json, public)
    if not as_json:
        click.echo(f"The private key is in {path}: keep it secret, and back it up.", err=True)
