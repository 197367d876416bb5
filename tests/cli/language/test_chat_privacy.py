"""`p2pnet chat` says when other machines answer, and goes on after a prompt was held back."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from fake_chat_models import FakeNetwork

from p2pnet.cli.language import chat
from p2pnet.cli.options import CommonOptions
from p2pnet.errors import ResourceError


@pytest.mark.parametrize(
    ("flags", "local"), [([], None), (["--local"], True), (["--no-local"], False)]
)
def test_a_message_is_held_back_until_other_hosts_are_allowed(tmp_path, monkeypatch, flags, local):
    network, sent = FakeNetwork(), []
    told = ["Here.", "Here.", ResourceError("it must stay"), "The attic sees it."]
    network.who_answers = Mock(side_effect=told)
    client = SimpleNamespace(chat_model=Mock(return_value=network))
    lines = iter(["first", "secret", "third", None])

    def reply(asked, history, sampling, shown):
        sent.append([message["content"] for message in history])
        return "Yes", False

    monkeypatch.setattr(CommonOptions, "connect", lambda self: nullcontext(client))
    terminal = SimpleNamespace(isatty=lambda: True)
    monkeypatch.setattr(chat, "sys", SimpleNamespace(stdin=terminal))
    monkeypatch.setattr(chat, "_read_line", lambda terminal: next(lines))
    monkeypatch.setattr(chat, "_stream_reply", reply)
    done = CliRunner().invoke(chat.chat, ["lm", *flags, "--data-dir", str(tmp_path)])
    client.chat_model.assert_called_once_with("lm", local=local)
    assert done.stderr.endswith("it must stay\n(The attic sees it.)\n")
    assert sent == [["first"], ["first", "Yes", "third"]]
