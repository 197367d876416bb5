"""`p2pnet chat --keep` saves only a reply that the model has finished."""

import json
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from fake_chat_models import FakeNetwork

from p2pnet.cli.language.chat import chat
from p2pnet.cli.options import CommonOptions
from p2pnet.language.feedback.saved_examples import SavedExamples


@pytest.mark.parametrize("ending", ["stop", "length", "Ctrl-C"])
def test_a_cut_off_reply_must_be_corrected(tmp_path, monkeypatch, ending):
    client = SimpleNamespace(chat_model=lambda name, local: FakeNetwork())
    monkeypatch.setattr(CommonOptions, "connect", lambda self: nullcontext(client))
    is_cut_off = ending != "stop"

    def run(*flags):
        return CliRunner().invoke(chat, ["lm", "--data-dir", str(tmp_path), *flags])

    def saved():
        return [
            each["completion"][0]["content"] for each in SavedExamples(tmp_path).read().values()
        ]

    assert ("cut off" in run("--message", ending).stderr) == (ending == "length")
    assert json.loads(run("--message", ending, "--json").stdout)["cut_off"] == is_cut_off
    assert ("was cut off" in str(run("--keep").exception)) == is_cut_off
    assert saved() == ([] if is_cut_off else ["At"])
    assert run("--correct", "At six.").exit_code == run("--keep").exit_code == 0
    assert saved() == ["At six."]
