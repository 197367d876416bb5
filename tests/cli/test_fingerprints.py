"""A terminal is asked to confirm a fingerprint; a script never is."""

import click
import pytest
from click.testing import CliRunner

from p2pnet.base.keys import KeyPair
from p2pnet.cli import fingerprints
from p2pnet.records.member_keys import NamedKey, UnconfirmedError, check_confirmed, fingerprint

KEY = NamedKey(KeyPair.from_seed(b"k" * 32).peer_id, ("attic",))


def run(monkeypatch, typed, *, terminal=True, as_json=False):
    monkeypatch.setattr(fingerprints, "is_interactive", lambda: terminal)

    def act(given):
        check_confirmed([(KEY, "a governor")], given)
        click.echo("signed")

    command = click.Command("x", callback=lambda: fingerprints.confirmed(act, (), as_json=as_json))
    return CliRunner().invoke(command, input=typed)


@pytest.mark.parametrize(("typed", "signs"), [("y\n", True), ("n\n", False), ("\n", False)])
def test_only_a_yes_signs(monkeypatch, typed, signs):
    result = run(monkeypatch, typed)
    assert fingerprint(KEY.peer_id) in result.stderr
    assert ("signed" in result.stdout) == signs


@pytest.mark.parametrize("how", [{"terminal": False}, {"as_json": True}])
def test_a_script_is_told_the_flag(monkeypatch, how):
    result = run(monkeypatch, "y\n", **how)
    assert isinstance(result.exception, UnconfirmedError)
    assert "--fingerprint" in str(result.exception)
    assert not result.output
