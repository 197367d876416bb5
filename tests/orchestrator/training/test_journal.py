"""The journal stays within its limits, however long commits fail."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from p2pnet.orchestrator.training import journal
from p2pnet.orchestrator.training.journal import Journal
from p2pnet.v1 import common_pb2, orchestrator_pb2


def statement(step: int) -> Any:
    signed = common_pb2.Signed(payload=step.to_bytes(100, "big"))
    return SimpleNamespace(host="a", signed=signed)


def steps_in(data: bytes) -> list[int]:
    found = orchestrator_pb2.StepJournal.FromString(data).statements
    return [int.from_bytes(signed.payload, "big") for signed in found]


def test_without_commits_the_first_steps_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "WAITING_BYTES_MAX", 10 * statement(1).signed.ByteSize())
    monkeypatch.setattr(journal, "WAITING_STEPS_MAX", 10)
    kept = Journal()
    for step in range(1, 21):
        kept.stated(step, statement(step), 0)
        kept.decided(step, 0.5)
    assert steps_in(kept.statements(20)) == list(range(1, 11))
    assert kept.losses(0, 10, "") is not None
    assert kept.losses(0, 20, "") is None
    kept.forget(20)
    kept.stated(21, statement(21), 0)
    kept.decided(21, 0.5)
    assert steps_in(kept.statements(21)) == [21]
    assert kept.losses(20, 21, "") is not None
