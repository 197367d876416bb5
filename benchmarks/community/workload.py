"""The model and the corpus that the community benchmarks pre-train."""

from __future__ import annotations

import json
import random
import sysconfig
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.processes import Skipped
from benchmarks.runtime.models import write_tokenizer

LENGTH, BATCH = 128, 8  # tokens per sample, samples per step
VOCABULARY = 257  # the bytes, and an end token
_HELD_OUT_EVERY = 10  # files


def llama(width: int, hidden: int, layers: int, heads: int) -> dict[str, Any]:
    """The config of a Llama that reads bytes."""
    return {
        "model_type": "llama",
        "vocab_size": VOCABULARY,
        "hidden_size": width,
        "intermediate_size": hidden,
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "max_position_embeddings": LENGTH,
        "tie_word_embeddings": True,
    }


SMALL = llama(80, 224, 3, 5)  # 0.26 million parameters


def write_model(path: Path, config: Mapping[str, Any] = SMALL) -> Path:
    """Writes a directory for `p2pnet import --from-scratch`."""
    path.mkdir(parents=True)
    (path / "config.json").write_text(json.dumps(config))
    write_tokenizer(VOCABULARY, path)
    return path


def write_corpus(path: Path, samples: int, *, held_out: bool = False) -> Path:
    """Writes random samples of Python's standard library; held-out ones are from other files.

    A smaller corpus is a prefix of a larger one.

    Raises:
        processes.Skipped: the library is too small.
    """
    root = Path(sysconfig.get_path("stdlib"))
    files = sorted(
        file
        for file in root.rglob("*.py")
        if not {"site-packages", "test", "encodings"} & set(file.relative_to(root).parts)
    )
    text = "".join(
        file.read_text("ascii", errors="ignore")
        for number, file in enumerate(files)
        if (number % _HELD_OUT_EVERY == 0) == held_out
    )
    starts = list(range(0, len(text) - LENGTH, LENGTH))
    if len(starts) < samples:
        raise Skipped(f"{root} has only {len(starts):,} samples of source code, not {samples:,}")
    random.Random(0).shuffle(starts)
    path.write_text("".join(text[start : start + LENGTH] for start in starts[:samples]))
    return path
