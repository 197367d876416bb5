"""Installing must not search `build`, where Wine's prefix links to the whole file system."""

from __future__ import annotations

import os
import tomllib
from pathlib import Path

import pytest
from setuptools import find_namespace_packages

PYPROJECT = Path(__file__).parents[2] / "pyproject.toml"


def test_build_directory_is_not_searched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for folder in ("p2pnet/net", "build/windows/prefix"):
        (tmp_path / folder).mkdir(parents=True)
    searched, scandir = [], os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: searched.append(Path(path)) or scandir(path))
    options = tomllib.loads(PYPROJECT.read_text())["tool"]["setuptools"]["packages"]["find"]
    assert find_namespace_packages(tmp_path, **options) == ["p2pnet", "p2pnet.net"]
    assert {path.name for path in searched} == {tmp_path.name, "p2pnet", "net"}
