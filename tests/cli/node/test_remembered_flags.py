"""A plain `join` reuses the flags of the last run, and reports that."""

from __future__ import annotations

import importlib
import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import click
import pytest
import trio
from click.testing import CliRunner, Result

from p2pnet.base.keys import KeyPair
from p2pnet.base.owned_files import find_owned_files
from p2pnet.bootstrap.link import Link
from p2pnet.cli import cli
from p2pnet.cli.node import saved_flags, swarm_choice
from p2pnet.cli.node.join_output import JoinOutput
from p2pnet.errors import P2PNetError
from p2pnet.node.node_config import NodeConfig, NodeInfo
from p2pnet.platforms import system

PEER_ID = KeyPair.from_seed(bytes(32)).peer_id
PEER = f"/ip4/192.0.2.1/tcp/4001/p2p/{PEER_ID}"
SERVICE = "0123456789abcdef" * 2
LIMITS = (
    "--service", SERVICE, "--memory", "1GiB", "--cpus", "1", "--disk", "2GiB", "--relay", "0",
    "--bandwidth-up", "2Mbit", "--bandwidth-down", "3Mbit", "--hours", "22:00-07:00",
    "--device", "cpu", "--no-lan", "--no-port-mapping", "--members", PEER_ID,
    "--listen", "/ip4/127.0.0.1/tcp/4001", "--announce", "/ip4/192.0.2.9/tcp/4001",
    "--grpc-port", "4002", "--kad-protocol", "/ours/kad/1.0.0", "--bootstrap", PEER,
    "--name", "attic",
)  # fmt: skip
FOR_ONE_RUN = {
    "data-dir", "forget", "dedicated", "api", "dashboard", "log-level", "log-format", "traces",
    "json", "allow-origin", "allow-sleep", "help-all",
}  # fmt: skip

join_module = importlib.import_module(
    "p2pnet.cli.node.join"
)  # the package has the command by that name
Join = Callable[..., tuple[NodeConfig, str]]


def invoke(*args: str) -> Result:
    result = CliRunner().invoke(cli, args, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result


@pytest.fixture
def join(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Join:
    """Runs `join` with a fake node behind NAT, until it is ready. tests/cluster has real nodes."""
    configs: list[NodeConfig] = []

    async def run(
        config: NodeConfig, flags: object, new_output: Callable[..., JoinOutput], *_: bool
    ) -> None:
        output = new_output(config)
        await trio.lowlevel.checkpoint()
        configs.append(config)
        service = {"id": config.service, "version": 0} if config.service else None
        own = (f"/ip4/192.168.1.2/tcp/4001/p2p/{PEER_ID}",)
        output.reachability_changed("Relayed.", [PEER_ID], [PEER])
        output.ready(NodeInfo(PEER_ID, own, "", "", Path(), False, "cpu", service))

    for name in ("P2PNET_BOOTSTRAP", "P2PNET_DEDICATED", "P2PNET_KAD_PROTOCOL"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("P2PNET_DATA_DIR", str(tmp_path))
    monkeypatch.setattr(join_module, "_run", run)
    monkeypatch.setattr(swarm_choice, "accepts_strangers", AsyncMock(return_value=True))
    # These would change the process that runs the tests.
    monkeypatch.setattr(join_module, "begin_log", lambda *_: None)
    monkeypatch.setattr(system, "share_heap", lambda: None)

    def join(*flags: str) -> tuple[NodeConfig, str]:
        output = invoke("join", *flags).output
        return configs[-1], output

    return join


def shown(*flags: str) -> dict[str, tuple[Any, str]]:
    rows = json.loads(invoke("config", "show", "--json", *flags).output)
    return {row["key"]: (row["value"], row["from"]) for row in rows}


def test_ready_comes_first_even_if_a_relay_is_found_earlier(join: Join) -> None:
    lines = join("--json")[1].splitlines()
    assert [json.loads(line)["event"] for line in lines] == ["ready", "relayed", "left"]


def test_every_flag_is_either_remembered_or_for_one_run() -> None:
    keys = {
        param.opts[0][2:]
        for param in join_module.join.params
        if isinstance(param, click.Option) and not param.hidden
    }
    assert keys - FOR_ONE_RUN == set(saved_flags.SAVED_KEYS)


def test_a_plain_join_has_the_restrictions_of_the_last_run(join: Join, tmp_path: Path) -> None:
    first, printed = join(*LIMITS, "--dedicated")
    assert "Remembered" not in printed
    for _ in range(2):
        again, printed = join()
        differ = {
            field
            for field in NodeConfig.__slots__
            if getattr(first, field) != getattr(again, field)
        }
        assert differ == {"dedicated", "tickets"}  # the latter is a function
    assert f"Remembered from the last run: --bootstrap {PEER} --name attic" in printed
    assert f"--service {SERVICE}" in printed
    assert shown()["memory"] == ("1GiB", "remembered")
    (tmp_path / "identity").write_bytes(bytes(32))
    assert tmp_path / saved_flags.FLAGS_FILE in find_owned_files(tmp_path), "`purge` deletes it"


def test_flags_replace_remembered_ones_and_forget_drops_them(join: Join) -> None:
    join(*LIMITS)
    join("--memory", "2GiB", "--forget", "no-lan", "--forget", "hours")
    config, _ = join()
    assert (config.memory_bytes, config.lan, config.hours) == (2 << 30, True, None)
    assert config.service
    assert shown("--forget", "service")["service"] == ("", "default")
    assert join()[0].service, "`config show` changes nothing"
    join("--forget", "all", "--cpus", "1")
    assert [key for key, (_, source) in shown().items() if source == "remembered"] == ["cpus"]


def test_the_file_overrides_the_last_run_with_a_warning(
    join: Join, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "config.toml"
    join("--memory", "1GiB")
    file.write_text('memory = "3GiB"\ndisk = "1GiB"')
    config, _ = join()
    assert config.memory_bytes == 3 << 30
    assert f"memory in {file} replaces --memory 1GiB of the last run" in caplog.text
    file.unlink()
    assert saved_flags.read(tmp_path) == {}


def test_remembered_paths_and_variables_work_in_another_shell(
    join: Join, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "peers.txt").write_text(PEER)
    (tmp_path / "members.txt").write_text(PEER_ID)
    (tmp_path / "club.toml").write_text(f'service = "{SERVICE}"')
    with monkeypatch.context() as shell:
        shell.chdir(tmp_path)
        shell.setenv("P2PNET_BOOTSTRAP", "peers.txt")
        join("--members", "members.txt", "--config", "club.toml")
    config, _ = join()
    assert (config.bootstrap, len(config.members), config.joins_lan) == ((PEER,), 1, False)
    assert config.service
    (tmp_path / "peers.txt").unlink()
    assert join()[0].bootstrap == (), "it still has its former members"
    for name, key in (("members.txt", "members"), ("club.toml", "config")):
        (tmp_path / name).unlink()
        with pytest.raises(P2PNetError, match=f"remembered from the last run.*--forget {key}"):
            join()


def test_peers_read_from_a_pipe_are_remembered_instead_of_the_pipe(join: Join) -> None:
    out, into = os.pipe()
    with open(out), open(into, "w") as writer:
        writer.write(PEER)
        writer.close()
        assert join("--bootstrap", f"/dev/fd/{out}")[0].bootstrap == (PEER,)
    assert shown()["bootstrap"] == ([PEER], "remembered")


@pytest.mark.parametrize("content", ["", "[]", '{"memory": 1}', '{"later": "1"}'])
def test_a_node_does_not_start_if_its_saved_restrictions_are_unreadable(
    join: Join, tmp_path: Path, content: str
) -> None:
    (tmp_path / saved_flags.FLAGS_FILE).write_text(content)
    with pytest.raises(P2PNetError, match="together with --forget all"):
        join()
    join("--forget", "all")
    join()


def test_flags_of_a_failed_start_are_not_remembered(join: Join) -> None:
    with pytest.raises(P2PNetError, match="no VNode fits"):
        join("--memory", "1KiB")
    assert join()[0].memory_bytes is None


def test_a_restriction_in_a_pasted_command_is_not_dropped(join: Join) -> None:
    pasted = f"p2pnet join --bootstrap {PEER} --service {SERVICE}"
    with pytest.raises(P2PNetError, match="--service has no effect inside of --bootstrap"):
        join("--bootstrap", pasted)
    assert join("--bootstrap", pasted, "--service", SERVICE)[0].bootstrap == (PEER,)


def test_the_clones_bootstrap_list_is_reported(
    join: Join, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "p2pnet").mkdir()
    for name in ("setup.py", "p2pnet/__init__.py", "bootstrap_peers.txt"):
        (tmp_path / name).write_text(PEER)
    monkeypatch.chdir(tmp_path)
    config, printed = join()
    assert config.bootstrap == (PEER,)
    assert f"Read 1 bootstrap peer from this clone's {tmp_path}/bootstrap_peers.txt." in printed


def test_an_invitation_states_where_it_works(join: Join) -> None:
    _, printed = join("--kad-protocol", "/ours")
    assert (
        "local network, others can join with:\n    p2pnet join --bootstrap /ip4/192.168." in printed
    )
    command = f"p2pnet join --bootstrap {PEER} --kad-protocol /ours"
    assert f"From anywhere, others can join with:\n    {command}\n" in printed


def test_a_private_communitys_member_offers_no_link(join: Join) -> None:
    _, printed = join(str(Link("a" * 32, (PEER,), is_private=True)))
    assert "can join with" not in printed
    assert "A governor's `p2pnet invite` makes a link" in printed


LINK, OTHER_LINK = Link("a" * 32, (PEER,)), Link("b" * 32, (PEER,))


@pytest.mark.parametrize("form", ["argument", "bootstrap", "list", "config"])
def test_a_member_stays_one_until_it_forgets_that(join: Join, tmp_path: Path, form: str) -> None:
    file = tmp_path / ("config.toml" if form == "config" else "list")
    file.write_text(f'community = "{LINK}"' if form == "config" else str(LINK))
    flags = {"argument": [LINK], "bootstrap": ["--bootstrap", LINK], "list": ["--bootstrap", file]}
    first, printed = join(*map(str, flags.get(form, [])))
    assert f"    p2pnet join {LINK}\n" in printed  # the invitation through its relay
    file.write_text("")
    for config in (first, join()[0], join("--bootstrap", PEER)[0]):
        assert (config.community, config.bootstrap) == (LINK, (PEER,))
        assert not config.lan
    assert shown()["community"] == (str(LINK), "remembered")
    assert join("--forget", "community")[0].community is None
    assert join()[0].community is None


def test_bootstrap_peers_are_not_carried_into_a_community_or_out_of_it(join: Join) -> None:
    former = PEER.replace("192.0.2.1", "192.0.2.2")
    join("--bootstrap", former)
    assert join(str(LINK))[0].bootstrap == join()[0].bootstrap == (PEER,)
    join("--bootstrap", former)  # typed for this community
    assert join()[0].bootstrap == (former, PEER)
    config, _ = join("--forget", "community")
    assert (config.community, config.bootstrap) == (None, ())


def test_a_member_changes_over_only_when_told_to(join: Join) -> None:
    join(str(LINK))
    for flags in ([OTHER_LINK], ["--bootstrap", OTHER_LINK]):
        with pytest.raises(P2PNetError, match=f"a member of the community {'a' * 32}, but"):
            join(*map(str, flags))
    newer = Link(LINK.community_id)
    assert join(str(newer))[0].community == join()[0].community == newer
    assert join(str(OTHER_LINK), "--forget", "community")[0].community == OTHER_LINK


@pytest.mark.parametrize(
    ("flags", "joins"),
    [
        ([LINK], LINK), (["--bootstrap", LINK], LINK), ([OTHER_LINK], OTHER_LINK),
        (["--bootstrap", OTHER_LINK], OTHER_LINK), (["--forget", "community"], None),
    ],
)  # fmt: skip
def test_after_leaving_only_the_command_line_starts_the_node(
    join: Join, tmp_path: Path, flags: list[object], joins: Link | None
) -> None:
    before, _ = join(str(LINK), "--name", "attic")
    invoke("community", "leave")
    config = tmp_path / "config.toml"
    config.write_text(f'community = "{LINK}"')
    for others in ([], ["--bootstrap", PEER], ["--memory", "1GiB"]):
        last, printed = join(*others)
        assert last is before, "no node has started"
        assert f"To return:\n    p2pnet join {LINK}\n" in printed
    for _ in range(2):  # for its page, it runs alone
        alone, _ = join("--dashboard")
        assert (alone.community, alone.bootstrap, alone.lan) == (None, (), False)
        before, printed = join()
        assert before is alone, "no node has started"
        assert f"To return:\n    p2pnet join {LINK}\n" in printed
    config.unlink()
    (tmp_path / "blobs").mkdir()  # as a starting node does
    for started in (join(*map(str, flags))[0], join()[0]):
        assert started is not before
        assert (started.community, started.name) == (joins, "attic")
    assert (tmp_path / "blobs").is_dir()


def test_flags_that_contradict_a_link(join: Join, tmp_path: Path) -> None:
    with pytest.raises(P2PNetError, match="--state would have no effect"):
        join(str(LINK), "--state", tmp_path.as_uri())
    join("--service", SERVICE)
    with pytest.raises(P2PNetError, match=r"cannot have --service too .* --forget service"):
        join(str(LINK))
