"""One name has one value, so that a search for a constant finds one thing."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import p2pnet

PACKAGE = Path(p2pnet.__file__).parent
# Every constant that other modules may import, and private times and limits.
CHECKED = re.compile(r"[A-Z][A-Z0-9_]+|_[A-Z0-9_]+_(S|MS|MAX|MIN)")
ONE_PER_MODULE = {"SCENARIO"}


def constants(source: str) -> Iterator[tuple[str, object]]:
    """A module's constants: with their number, or else with their expression."""
    for statement in ast.parse(source).body:
        match statement:
            case ast.Assign([ast.Tuple(targets), *_], ast.Tuple(values)):
                pairs = list(zip(targets, values, strict=False))
            case ast.Assign([ast.Tuple(targets), *_], value):
                pairs = [(target, value) for target in targets]
            case ast.Assign([target, *_], value) | ast.AnnAssign(target, _, ast.expr() as value):
                pairs = [(target, value)]
            case _:
                continue
        for target, value in pairs:
            if isinstance(target, ast.Name) and CHECKED.fullmatch(target.id):
                text = ast.unparse(value)
                yield target.id, eval(text) if re.fullmatch(r"[\d.*<+() -]+", text) else text


def ambiguous(sources: dict[str, str]) -> dict[str, dict[str, object]]:
    """The names that have several values, with the value in each module."""
    found = defaultdict[str, dict[str, object]](dict)
    for module, source in sources.items():
        for name, value in constants(source):
            found[name][module] = value
    return {name: values for name, values in found.items() if len({*values.values()}) > 1}


def test_one_name_has_one_value() -> None:
    files = (file for file in PACKAGE.rglob("*.py") if file.parent.name != "v1")
    found = ambiguous({str(file.relative_to(PACKAGE)): file.read_text("utf-8") for file in files})
    assert {name: found[name] for name in found.keys() - ONE_PER_MODULE} == {}


def test_different_values_are_found_and_different_spellings_are_not() -> None:
    sources = {"a": "RETRY_S, SIZE = 1.0, 4096", "b": "RETRY_S: float = 2.0\nSIZE = 4 << 10"}
    assert ambiguous(sources) == {"RETRY_S": {"a": 1.0, "b": 2.0}}
