"""`propose` and `sign` show a release's comparison first, and stop if it is clearly worse."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from p2pnet.cli.community import proposals
from p2pnet.cli.options import CommonOptions
from p2pnet.community.releases.release_verdict import check_not_worse
from p2pnet.errors import WorseReleaseError

WORSE = {
    "data": "held.jsonl", "samples": 8, "worse": True, "problem": None,
    "base": None, "best": None, "worse_than": ["current"], "step": 9, "replies": None,
    "loss_rises_clearly": True, "stops_chatting": False,
    "candidate": {"name": "w3-9", "step": 9, "loss": 10.07, "accuracy": 0.0},
    "current": {"name": "w2-9", "step": 9, "loss": 6.49, "accuracy": 0.656},
}  # fmt: skip
DECIDED = {
    "id": "1c99a292", "decision": "1c99a292", "charter": "c" * 32, "name": "atlas", "why": "",
    "stage": "decided", "changes": {}, "missing": "", "objections": {}, "release_number": 3,
}  # fmt: skip
OPEN = DECIDED | {
    "stage": "open", "lapses_at_ms": 10**12, "title": "1c99a292 (1 change of the mix)",
    "displaces": ["77aa77aa (the release w3-9)"], "accumulates_for": ["ann"],
}  # fmt: skip


class Governor:
    """A client whose every release is worse. `signed` has the `release` of each signature."""

    def __init__(self) -> None:
        self.signed: list[Any] = []

    def propose(self, *ids: str, compare: Any, release: Any = None, **more: Any) -> dict[str, Any]:
        if compare:
            compare(WORSE)
        if not more.get("compare_only"):
            if compare:
                check_not_worse(WORSE)
            self.signed.append(release)
        return DECIDED

    sign = propose

    def proposals(self, charter: str, *, closed: bool = False) -> list[dict[str, Any]]:
        return [OPEN]

    def owner(self) -> SimpleNamespace:
        return SimpleNamespace(peer_id="ann")

    def choose_charter(self, charter: str) -> None:
        pass


@pytest.mark.parametrize("is_terminal", [False, True])
@pytest.mark.parametrize("line", ["propose --release latest", "sign 1c99"])
def test_compare_only_neither_asks_nor_signs(
    monkeypatch: pytest.MonkeyPatch, line: str, is_terminal: bool
) -> None:
    governor, (command, *args) = Governor(), line.split()
    monkeypatch.setattr(CommonOptions, "connect", lambda self: nullcontext(governor))
    monkeypatch.setattr(proposals, "is_interactive", lambda: is_terminal)
    done = CliRunner().invoke(getattr(proposals, command), [*args, "--compare-only"], input="y")
    assert (done.exit_code, governor.signed) == (0, [])
    assert "w3-9 is worse" in done.stderr
    assert done.stdout.startswith("Nothing was signed")


@pytest.mark.parametrize(
    ("command", "answer", "signed"),
    [
        ("propose", None, []),
        ("propose", "y", [9]),  # the step that was compared
        ("propose", "n", []),
        ("sign", None, []),
        ("sign", "y", [None]),
        ("sign", "n", []),
    ],
)
def test_a_terminal_must_confirm_a_worse_release(
    monkeypatch: pytest.MonkeyPatch, command: str, answer: str | None, signed: list[Any]
) -> None:
    governor = Governor()
    monkeypatch.setattr(CommonOptions, "connect", lambda self: nullcontext(governor))
    monkeypatch.setattr(proposals, "is_interactive", lambda: answer is not None)
    monkeypatch.setattr(proposals, "_confirm_displacing", lambda titles, verb: None)
    args = ["--release", "latest"] if command == "propose" else []
    done = CliRunner().invoke(getattr(proposals, command), args, input=answer)
    assert governor.signed == signed
    assert done.stderr.splitlines()[:4] == [
        "On held.jsonl (8 samples):",
        "    proposed  loss 10.07, accuracy 0.0%  w3-9",
        "    current   loss 6.49, accuracy 65.6%  w2-9",
        "warning: w3-9 is worse than the current release w2-9: "
        "its loss is 10.0700 instead of 6.4900",
    ]
    assert ("the current release is atlas@v3" in done.stdout) == bool(signed)


@pytest.mark.parametrize("line", ["propose --release latest", "sign 1c99"])
def test_with_json_a_worse_release_needs_no_compare(
    monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    governor, (command, *args) = Governor(), line.split()
    monkeypatch.setattr(CommonOptions, "connect", lambda self: nullcontext(governor))
    monkeypatch.setattr(proposals, "is_interactive", lambda: True)
    done = CliRunner().invoke(getattr(proposals, command), [*args, "--json"], input="y")
    assert (type(done.exception), done.stdout, governor.signed) == (WorseReleaseError, "", [])
    CliRunner().invoke(getattr(proposals, command), [*args, "--json", "--no-compare"])
    assert governor.signed


@pytest.mark.parametrize("answer", ["y", "n"])
@pytest.mark.parametrize(
    ("line", "displaced"),
    [("propose --verifiers 2", "1c99a292"), ("propose --add-data a", ""), ("sign", "77aa77aa")],
)
def test_a_terminal_must_confirm_what_is_displaced(
    monkeypatch: pytest.MonkeyPatch, line: str, displaced: str, answer: str
) -> None:
    governor, (command, *args) = Governor(), line.split()
    monkeypatch.setattr(CommonOptions, "connect", lambda self: nullcontext(governor))
    monkeypatch.setattr(proposals, "is_interactive", lambda: True)
    done = CliRunner().invoke(getattr(proposals, command), [*args, "--no-compare"], input=answer)
    assert (f"If this is decided, {displaced}" in done.stderr) == bool(displaced)
    assert bool(governor.signed) == (answer == "y" or not displaced)
