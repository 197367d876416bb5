"""A short run of the example that trains a byte-level transformer and samples from it."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
from swarm import environment, preloaded_fork_server, run

EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "char_transformer.py"
LIMIT_S = 240.0


@pytest.mark.more
def test_transformer_learns_and_generates(tmp_path: Path) -> None:
    command = [sys.executable, str(EXAMPLE), "--blocks", "1", "--steps", "40", "--tokens", "70"]
    done = run(
        [*command, "--prompt", "Ab ovo "], environment(tmp_path), LIMIT_S, preloaded_fork_server()
    )
    assert done.rc == 0, done.err
    losses = [float(loss) for loss in re.findall(r"^step \d+: loss ([0-9.]+)", done.out, re.M)]
    assert len(losses) == 40
    assert 5 < losses[0] < 7, "about log 256: it knows nothing"
    assert losses[-1] < 3.3, "the letters' frequencies, at least"
    bits = re.search(r"held-out text: ([0-9.]+) bits per character", done.out)
    assert bits is not None
    assert float(bits[1]) < 4.8
    # The text is longer than the context of 64 bytes, so the window restarts once.
    written = re.search(r"^Ab ovo (.*?)\n\n[0-9]+ characters per second", done.out, re.M | re.S)
    assert written is not None
    assert 35 <= len(written[1]) <= 70
