"""What people read of charters."""

from __future__ import annotations

from pathlib import Path

import pytest
from community import DAY_MS, START_MS, Person, begun

from p2pnet.errors import UsageError
from p2pnet.features.governance import charters

LATER_MS = START_MS + DAY_MS


def test_which_charter_is_meant(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="which charter"):
        charters.chosen_id(tmp_path)
    charters.choose(tmp_path / "new", "a" * 32)
    assert charters.chosen_id(tmp_path / "new") == "a" * 32
    assert charters.chosen_id(tmp_path / "new", "b" * 32) == "b" * 32
    with pytest.raises(UsageError, match="not a charter's id"):
        charters.chosen_id(tmp_path / "new", "club")


def test_a_history_tells_what_each_decision_changed() -> None:
    ann = Person("ann", begun(("ann", "bob"), 1))
    ann.proposes(LATER_MS, why="only we", access={"train": "owner"})
    first, second = charters.history_json(ann.lists.history(ann.holds))
    assert first["changes"]["threshold"] == {"is": None, "would_be": 1}
    assert second["why"] == "only we"
    assert second["changes"] == {"train": {"is": "anyone", "would_be": "owner"}}
