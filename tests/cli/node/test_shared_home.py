"""A machine whose data dir another machine's node has locked, as over NFS, is told what to do."""

from contextlib import closing

import pytest
from click.testing import CliRunner

from p2pnet.base.datadir import DataDir, DataDirInUseError
from p2pnet.cli import cli
from p2pnet.cli.node import stopping
from p2pnet.cli.node.invitation import accept_invitation

ADVICE = "give each a data dir on its own disk"


@pytest.fixture
def shared(tmp_path):
    """It is locked, and nobody listens on its socket."""
    with closing(DataDir(tmp_path / "home")) as data:
        data.open()
        data.new_socket().touch()
        yield data.path


@pytest.mark.parametrize("may_be_running", [False, True])
def test_an_invitation_is_not_passed_to_another_machine(shared, may_be_running):
    with pytest.raises(DataDirInUseError, match=ADVICE):
        accept_invitation(shared, None, may_be_running=may_be_running)


@pytest.mark.parametrize("command", ["status", "leave", "members"])
def test_other_commands_give_the_same_advice(shared, command, monkeypatch):
    monkeypatch.setattr(stopping, "DRAIN_WAIT_S", 0.0)  # a node that is stopping may not answer
    assert ADVICE in str(CliRunner().invoke(cli, [command, "--data-dir", str(shared)]).exception)
