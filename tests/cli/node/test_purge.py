"""`p2pnet purge` deletes p2pnet's files, and none of the user's."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from p2pnet.base import datadir
from p2pnet.base.datadir import DataDir
from p2pnet.cli import cli
from p2pnet.errors import ResourceError, UsageError

ID, DIGEST = "0" * 32, "ab" * 32
OURS = [
    *("identity", "owner", "lock", "peers", "ports", "records", "events.jsonl", "events.jsonl.1"),
    *("capabilities.json", "tls/grpc.pem", f"blobs/{DIGEST}", "blobs/.put-x1", f"hosting/{ID}"),
    *(f"datasets/{ID}", f"services/{ID}", f"keeper/{ID}/1", f"keeper/{ID}/.2"),
    *(
        "gateway/identity",
        "gateway/lock",
        "config.toml",
        "dashboard.url",
        "dashboard.token",
        "release",
    ),
    *("hosts", "today", f"guards/{DIGEST}", "tickets/0123456789abcdef", "peers.json"),
    *("governor", "charter", f"runs/{ID}", f"promised/{ID}", f"services/{ID}.1"),
    *("join.json", "blob_owners", "dataset_statuses", f"tokens/{DIGEST}", f"tokens/.{DIGEST}"),
    *(f"downloads/.put-{DIGEST}", "traffic", "licenses/0123456789abcdef.txt"),
    *(f"replies/{DIGEST}", f"replies/.{DIGEST}.123"),
    *("left_community", "standings", ".standings.123", f"charter.{ID}"),
    *("swarm", "pause", f"prompts/{ID}", f"withdrawals/{ID}", f"withdrawals/{ID}.new"),
    f"exclusions/{ID}",
]
OF_A_KILLED_NODE = ["control.path", "control.sock", "way7.sock"]  # the next node removes them
THEIRS = ["thesis.txt", "datasets/photos.zip", "blobs/README", "keeper/of/bees", "events.json"]


def fill(directory: Path, names: list[str]) -> None:
    for name in names:
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"x" * 32 if name != "config.toml" else b"threads = 1")


def files(directory: Path) -> list[str]:
    found = (path for path in directory.rglob("*") if not path.is_dir())
    return sorted(path.relative_to(directory).as_posix() for path in found)


def purge(directory: Path, *options: str, answer: str | None = None) -> Result:
    return CliRunner().invoke(cli, ["purge", "--data-dir", str(directory), *options], answer)


def test_each_file_of_a_data_dir_is_known() -> None:
    named = re.findall(r"^([a-z._]+)/?  +", datadir.__doc__ or "", re.MULTILINE)
    assert len(named) > 15
    assert {*named} <= {path.partition("/")[0] for path in [*OURS, *OF_A_KILLED_NODE]}


def test_nothing_is_left(tmp_path: Path) -> None:
    node = tmp_path / "node"
    fill(node, [*OURS, *OF_A_KILLED_NODE])
    result = purge(node, "--yes")
    assert (result.exit_code, result.exception) == (0, None)
    assert result.output.startswith(f"Deleted {len(OURS) + len(OF_A_KILLED_NODE)} files")
    assert not node.exists()
    assert "nothing of p2pnet" in purge(node, "--yes").output


def test_the_users_files_are_kept(tmp_path: Path) -> None:
    fill(tmp_path, [*OURS, *THEIRS])
    (tmp_path / "config.toml").write_text('title = "My blog"')
    (tmp_path / "blobs" / ("cd" * 32)).symlink_to(tmp_path / "thesis.txt")
    assert "not p2pnet's" in purge(tmp_path, "--yes").output
    assert files(tmp_path) == sorted([*THEIRS, "config.toml"])


def test_a_directory_without_a_key_of_p2pnet_is_not_touched(tmp_path: Path) -> None:
    others = ["lock", "records", "owner"]
    fill(tmp_path, others)
    (tmp_path / "owner").write_text("Ada")
    assert "nothing of p2pnet" in purge(tmp_path, "--yes").output
    assert files(tmp_path) == sorted(others)


@pytest.mark.parametrize("answer", ["n\n", "", "\n"])
def test_purge_asks_for_confirmation(tmp_path: Path, answer: str) -> None:
    fill(tmp_path, OURS)
    result = purge(tmp_path, answer=answer)
    assert isinstance(result.exception, UsageError)
    assert "the key `owner`" in result.output
    assert files(tmp_path) == sorted(OURS)
    assert purge(tmp_path, answer="y\n").exit_code == 0
    assert not tmp_path.exists()


def test_a_running_nodes_files_are_kept(tmp_path: Path) -> None:
    fill(tmp_path, OURS)
    node = DataDir(tmp_path)
    node.open()
    try:
        result = purge(tmp_path, "--yes")
    finally:
        node.close()
    assert isinstance(result.exception, ResourceError)
    assert "p2pnet leave" in str(result.exception)
    assert files(tmp_path) == sorted(OURS)


def test_the_socket_of_a_killed_node_is_removed(tmp_path: Path) -> None:
    node = DataDir(tmp_path / ("n" * 100))
    node.open()
    socket = node.new_socket()
    fill(node.path, ["identity"])
    os.mknod(socket, 0o140600)
    assert socket.parent != node.path
    assert node._lock is not None
    os.close(node._lock)  # as the kernel does when a process dies
    assert purge(node.path, "--yes").exit_code == 0
    assert not socket.parent.exists()
    assert not node.path.exists()


@pytest.mark.parametrize("command", [["purge", "--yes"], ["networks"]])
def test_an_unreadable_directory_is_reported_with_its_owner(
    command: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after `sudo p2pnet join`. click would only report that the directory is unreadable."""
    fill(tmp_path, ["identity"])
    user = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setattr(os, "access", lambda path, mode: False)
    done = CliRunner().invoke(cli, [*command, "--data-dir", str(tmp_path)])
    assert isinstance(done.exception, UsageError)
    assert "sudo chown -R" in str(done.exception)
    assert files(tmp_path) == ["identity"]
