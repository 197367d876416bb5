"""The output of `p2pnet generate`, with a fake network."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner, Result

from p2pnet.cli import options
from p2pnet.cli.language.generate import generate


class FakeNetwork:
    """Generates three pieces of text."""

    asked: Any = None

    def who_answers(self) -> str:
        return ""

    def generate(self, prompt: str, **settings: Any) -> Iterator[str]:
        self.asked = (prompt, settings)
        yield from ("ovo", " usque", " ad mala")


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> FakeNetwork:
    fake = FakeNetwork()
    client = SimpleNamespace(chat_model=lambda name, local: fake)
    monkeypatch.setattr(options.CommonOptions, "connect", lambda *where: nullcontext(client))
    return fake


def run(*arguments: str) -> Result:
    return CliRunner().invoke(generate, arguments)


def test_text_is_streamed_or_printed_as_json(network: FakeNetwork) -> None:
    done = run("net", "--prompt", "Ab ", "--top-k", "5", "--seed", "7")
    assert done.exit_code == 0, done.exception
    assert done.stdout == "Ab ovo usque ad mala\n"
    prompt, settings = network.asked
    assert (prompt, settings["top_k"], settings["seed"]) == ("Ab ", 5, 7)
    printed = json.loads(run("net", "--prompt", "Ab ", "--json").stdout)
    assert printed["text"] == "ovo usque ad mala"
    assert sorted(printed) == ["prompt", "seconds", "text", "tokens"]


@pytest.mark.parametrize("wrong", [["--tokens", "0"], ["--temperature", "-1"], ["--top-k", "x"]])
def test_invalid_numbers_are_usage_errors(network: FakeNetwork, wrong: list[str]) -> None:
    assert run("net", "--prompt", "x", *wrong).exit_code == 2
