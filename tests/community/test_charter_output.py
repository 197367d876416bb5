"""The default charter, and the output of a charter's history."""

from __future__ import annotations

from pathlib import Path

import pytest
from governors import DAY_MS, START_MS, Person, initial_charter

from p2pnet.community.charters import charters
from p2pnet.errors import UsageError

LATER_MS = START_MS + DAY_MS


def test_default_charter_is_stored_and_validated(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="which charter"):
        charters.chosen_id(tmp_path)
    charters.choose(tmp_path / "new", "a" * 32)
    assert charters.chosen_id(tmp_path / "new") == "a" * 32
    assert charters.chosen_id(tmp_path / "new", "b" * 32) == "b" * 32
    with pytest.raises(UsageError, match="not a charter's id"):
        charters.chosen_id(tmp_path / "new", "club")


def test_history_lists_each_decisions_changes() -> None:
    ann = Person("ann", initial_charter(("ann", "bob"), 1))
    ann.proposes(LATER_MS, why="only we", access={"train": "owner"})
    first, second = charters.history_json(ann.lists.history(ann.holds))
    assert first["changes"]["threshold"] == {"is": None, "would_be": 1}
    assert second["why"] == "only we"
    assert second["changes"] == {"train": {"is": "anyone", "would_be": "owner"}}
