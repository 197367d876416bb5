"""A checkpoint for tests of releases that travel as patches of their base."""

from __future__ import annotations

from pathlib import Path

import pytest
from model_families import saved
from tokenizer_files import KINDS, files


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("models") / "tiny"
    sizes = {"vocab_size": 384, "hidden_size": 256, "intermediate_size": 512}
    saved(path, "llama", sizes | {"num_hidden_layers": 1})
    for name, text in files(KINDS["GPT-2"]()).items():
        if name != "config.json":
            (path / name).write_text(text)
    return path
