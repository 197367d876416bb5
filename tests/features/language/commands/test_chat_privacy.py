"""In a terminal, a message leaves the machine only after `p2pnet chat` has said that it would."""

from contextlib import nullcontext
from types import SimpleNamespace

from click.testing import CliRunner
from fake_chat_models import FakeNetwork

from p2pnet.cli.options import CommonOptions
from p2pnet.features.language.commands import chat


def test_a_message_is_held_back_when_the_model_has_left_the_machine(tmp_path, monkeypatch):
    network, local, sent = FakeNetwork(), FakeNetwork(), []
    network.local, network.runs_locally = lambda: local, lambda: not sent
    client = SimpleNamespace(chat_model=lambda name, local: network)
    lines = iter(["first", "secret", "third", None])

    def reply(asked, history, sampling, shown):
        sent.append((asked, [message["content"] for message in history]))
        return "Yes", False

    monkeypatch.setattr(CommonOptions, "connect", lambda self: nullcontext(client))
    terminal = SimpleNamespace(isatty=lambda: True)
    monkeypatch.setattr(chat, "sys", SimpleNamespace(stdin=terminal))
    monkeypatch.setattr(chat, "_read_line", lambda terminal: next(lines))
    monkeypatch.setattr(chat, "_stream_reply", reply)
    done = CliRunner().invoke(chat.chat, ["lm", "--data-dir", str(tmp_path)])
    assert "Not sent." in done.stderr
    assert sent == [(local, ["first"]), (network, ["first", "Yes", "third"])]
