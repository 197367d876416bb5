"""The manual's table of verbs says what each example prints."""

from __future__ import annotations

from pathlib import Path

import pytest
from manual import table_of_verbs
from verbs import made, shape

pytestmark = pytest.mark.more


def test_each_example_prints_what_the_table_says(tmp_path: Path) -> None:
    assert shape(made(tmp_path)) == shape(table_of_verbs())
