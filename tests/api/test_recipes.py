"""Runs the examples of docs/swarm/recipes.md in order, on a test swarm."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from manual import ROOT, blocks

import p2pnet.testing
from p2pnet.errors import UsageError


@pytest.mark.more
def test_the_recipes_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    swarm = p2pnet.testing.Swarm(3)
    with swarm as client:
        names: dict[str, Any] = {"client": client}
        for text in blocks(ROOT / "docs/swarm/recipes.md", "python"):
            exec(compile(text, "recipes.md", "exec"), names)
        assert names["net"].evaluate(names["held_out"])["accuracy"] > 0.9
        with pytest.raises(UsageError, match="the last one is the client's own"):
            swarm.kill(2)
        swarm.kill(0)
        assert names["net"].train((names["x"], names["y"]))
    # a header, and two rows per epoch
    assert (tmp_path / "scores.csv").read_text().count("\n") == 5
    assert not any(path.exists() for path in swarm.data_dirs)
