"""The model and the texts of the community benchmarks."""

from __future__ import annotations

import json
import random
import re
import sysconfig
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from benchmarks.processes import Skipped
from benchmarks.runtime.models import write_tokenizer

LENGTH, BATCH = 128, 8  # tokens per sample, samples per step
VOCABULARY = 257  # the bytes, and an end token
_HELD_OUT_EVERY = 10  # files
_DOCUMENTED = re.compile(r'def (\w+\([^)\n]*\)):\s+"""(.*?)"""', re.DOTALL)
_DOCSTRING_CHARS = range(120, 500)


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


def write_corpus(path: Path, samples: int, seed: int = 0, *, held_out: bool = False) -> Path:
    """Writes random samples of Python's standard library; held-out ones are from other files.

    A smaller corpus is a prefix of a larger one.

    Raises:
        processes.Skipped: the library is too small.
    """
    text = "".join(_sources(held_out=held_out))
    starts = list(range(0, len(text) - LENGTH, LENGTH))
    if len(starts) < samples:
        raise Skipped(f"Python has only {len(starts):,} samples of source code, not {samples:,}")
    random.Random(seed).shuffle(starts)
    path.write_text("".join(text[start : start + LENGTH] for start in starts[:samples]))
    return path


def docstrings(count: int, seed: int = 0, *, held_out: bool = False) -> list[str]:
    """Signatures of the standard library's functions with their docstrings, of mixed lengths."""
    found = sorted(
        {
            f"{signature}\n{' '.join(text.split())}"
            for source in _sources(held_out=held_out)
            for signature, text in _DOCUMENTED.findall(source)
        }
    )
    found = [text for text in found if len(text) in _DOCSTRING_CHARS]
    if len(found) < count:
        raise Skipped(f"Python has only {len(found):,} docstrings, not {count:,}")
    random.Random(seed).shuffle(found)
    return found[:count]


def _sources(*, held_out: bool) -> Iterator[str]:
    root = Path(sysconfig.get_path("stdlib"))
    files = sorted(
        file
        for file in root.rglob("*.py")
        if not {"site-packages", "test", "encodings"} & set(file.relative_to(root).parts)
    )
    for number, file in enumerate(files):
        if (number % _HELD_OUT_EVERY == 0) == held_out:
            yield file.read_text("ascii", errors="ignore")
