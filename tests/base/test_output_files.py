"""An input is never an output, and another existing file only on request."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from p2pnet.base.output_files import check_output
from p2pnet.errors import UsageError


def test_an_existing_file_needs_a_request(tmp_path: Path) -> None:
    check_output(path := tmp_path / "out.csv", overwrite=False, inputs=[tmp_path])
    path.touch()
    with pytest.raises(UsageError, match=r"exists already: .*--overwrite"):
        check_output(path, overwrite=False)
    check_output(path, overwrite=True, inputs=[tmp_path / "absent.csv"])


def test_an_input_is_recognized_by_its_file_or_folder(tmp_path: Path) -> None:
    (path := tmp_path / "in.csv").touch()
    os.link(path, link := tmp_path / "link.csv")
    for given in (path, link, tmp_path):
        with pytest.raises(UsageError, match="is the input"):
            check_output(path, overwrite=True, inputs=[given])
