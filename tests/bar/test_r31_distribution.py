"""R31: volunteers, most behind NAT and a fifth faulty, download 100 MB from trusted nodes.

Short form: 16 volunteers, and 1 or 3 trusted nodes. Full form: 64, and 1,000 with 50 MB. The
mutants fetch only from trusted nodes, accept any chunk, wait for a stalled source, or start over
after a restart.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest
from scale import SCALE

from p2pnet.base.keys import sha256
from p2pnet.sim.scenarios.distribution import SCENARIO
from p2pnet.storage import chunk_download, chunk_file, chunk_picker, transfers

SHORT = 16


@pytest.mark.more
@pytest.mark.parametrize("trusted", [1, 3])
@pytest.mark.parametrize("volunteers", [64, 1000] if SCALE.as_written else [SHORT])
def test_r31(volunteers: int, trusted: int, figure: Callable[[str], None]) -> None:
    options = {"trusted": trusted, "killed": max(0.05, 4 / volunteers)}
    report = SCENARIO.play(volunteers, 0, options | ({"mbytes": 50} if volunteers > 64 else {}))
    figure(report.text())
    assert report.failures == []


def fails_with(reason: str) -> None:
    failures = SCENARIO.play(SHORT, 0, {"killed": 4 / SHORT}).failures
    assert any(reason in failure for failure in failures), failures


def test_r31_mutant_that_names_no_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_download, "CANDIDATES_MAX", 0)
    fails_with("the trusted nodes sent")


def test_r31_mutant_that_accepts_any_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    write = chunk_file.ChunkFile.write

    def unverified(self: chunk_file.ChunkFile, index: int, data: bytes) -> bool:
        self.digests = [*self.digests[:index], sha256(data), *self.digests[index + 1 :]]
        return write(self, index, data)

    monkeypatch.setattr(chunk_file.ChunkFile, "write", unverified)
    fails_with("the trusted nodes sent")  # the whole blob's digest is wrong, so all start over


def test_r31_mutant_that_waits_for_a_stalled_source(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_picker, "PATIENCE_MIN_S", math.inf)
    monkeypatch.setattr(transfers, "CALL_S_MAX", 1e6)
    fails_with("95 % have it after")


def test_r31_mutant_that_starts_over(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_file, "chunk_digests", lambda file: (b"", []))
    fails_with("a restart repeated")
