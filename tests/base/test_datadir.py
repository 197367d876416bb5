"""The data dir: permissions, locking, the control socket, and atomic file writes."""

from __future__ import annotations

import errno
import fcntl
import os
import pwd
import socket
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from p2pnet.base import datadir
from p2pnet.base.datadir import DataDir, default_data_dir, finished_files, read_whole, write_whole
from p2pnet.errors import ResourceError, UsageError
from p2pnet.platforms import permissions


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


@pytest.fixture
def data(tmp_path: Path) -> DataDir:
    """An open data dir, as a running node has it."""
    found = DataDir(tmp_path / "node")
    found.open()
    return found


def test_default_is_the_home_directory_or_the_environment_variable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("P2PNET_DATA_DIR", raising=False)
    monkeypatch.setenv("HOME", "/home/ada")
    assert default_data_dir() == Path("/home/ada/.p2pnet")
    monkeypatch.setenv("P2PNET_DATA_DIR", "")
    assert default_data_dir() == Path("/home/ada/.p2pnet")
    monkeypatch.setenv("P2PNET_DATA_DIR", "/srv/node")
    assert default_data_dir() == Path("/srv/node")
    assert DataDir(Path("~/node")).path == Path("/home/ada/node")


def test_data_dir_is_created_private(tmp_path: Path) -> None:
    data = DataDir(tmp_path / "deep" / "node")
    data.open()
    assert mode(data.path) == 0o700
    assert mode(data.path / "lock") == 0o600
    data.close()


@pytest.mark.parametrize("whose", [".", "keeper", "identity", "tls/key.pem"])
def test_another_users_files_are_reported_with_the_fix(
    whose: str, data: DataDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after `sudo p2pnet join`."""
    for folder in ("keeper", "tls"):
        (data.path / folder).mkdir()
    for file in ("identity", "tls/key.pem", "peers"):
        (data.path / file).touch()
    data.close()
    theirs, ours = data.path / whose, os.geteuid()
    user = ours + 1
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setattr(os, "access", lambda path, mode: path != theirs)
    with pytest.raises(ResourceError, match=f"belongs to {pwd.getpwuid(ours).pw_name}") as error:
        data.open()
    assert f"sudo chown -R {permissions._name_of(user)} {data.path}`" in str(error.value)
    with pytest.raises(UsageError, match="belongs to"):
        data.socket()


def test_only_one_node_can_lock_it(data: DataDir) -> None:
    other = DataDir(data.path)
    with pytest.raises(ResourceError, match="another node is running") as error:
        other.open()
    assert f"p2pnet leave --data-dir {data.path}" in str(error.value)
    other.close()  # closing without the lock releases nothing
    with pytest.raises(ResourceError):
        DataDir(data.path).open()
    data.close()
    data.close()
    other.open()
    other.close()


def test_missing_lock_support_is_not_reported_as_another_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_locks(file: int, how: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", no_locks)
    with pytest.raises(ResourceError, match=r"cannot lock files \(No locks available\): choose"):
        DataDir(tmp_path).open()


def test_a_node_that_was_killed_leaves_no_lock_behind(tmp_path: Path) -> None:
    code = (
        "import os, sys; from pathlib import Path; from p2pnet.base.datadir import DataDir\n"
        "DataDir(Path(sys.argv[1])).open(); os.kill(os.getpid(), 9)"
    )
    died = subprocess.run([sys.executable, "-c", code, str(tmp_path)], check=False, timeout=30)
    assert died.returncode == -9
    data = DataDir(tmp_path)
    data.open()
    data.close()


def test_unusable_data_dir_error_says_what_to_do(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("")
    for path in (file, file / "below"):
        with pytest.raises(ResourceError, match="choose another one with --data-dir"):
            DataDir(path).open()


# The control socket


def test_a_running_nodes_socket_is_found(data: DataDir) -> None:
    path = data.new_socket()
    assert DataDir(data.path).socket() == path
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))  # the path can be bound
    assert data.new_socket() == path  # also after a crash has left the socket behind
    assert not path.exists()
    data.close()
    with pytest.raises(UsageError, match="no node is running") as error:
        DataDir(data.path).socket()
    assert "p2pnet join" in str(error.value)


def test_socket_moves_to_a_temporary_directory_if_its_path_is_too_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    short = tempfile.mkdtemp(prefix="p2p-t-", dir="/tmp")
    monkeypatch.setattr(tempfile, "tempdir", short)
    data = DataDir(tmp_path / ("long" * 40))
    data.open()
    path = data.new_socket()
    assert len(os.fsencode(path)) <= datadir.SOCKET_PATH_BYTES_MAX
    assert data.path not in path.parents
    assert mode(path.parent) == 0o700
    assert data.socket() == path
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))
    assert data.new_socket() == path
    os.chmod(path.parent, 0o777)  # as if another user had created it
    with pytest.raises(ResourceError, match="belongs to another user"):
        data.new_socket()
    os.chmod(path.parent, 0o700)
    data.close()
    os.rmdir(short)  # nothing is left


def test_two_data_dirs_have_two_sockets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datadir, "SOCKET_PATH_BYTES_MAX", 10)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    nodes = [DataDir(tmp_path / name) for name in "ab"]
    for node in nodes:
        node.open()
    assert nodes[0].new_socket() != nodes[1].new_socket()
    for node in nodes:
        node.close()
    assert sorted(os.listdir(tmp_path)) == ["a", "b"]


# Files


def test_a_file_is_read_up_to_its_limit(tmp_path: Path) -> None:
    path = tmp_path / "file"
    assert read_whole(path, 10) is None
    write_whole(path, b"0123456789")
    assert read_whole(path, 10) == b"0123456789"
    with pytest.raises(ResourceError, match="over 9 bytes"):
        read_whole(path, 9)
    with pytest.raises(ResourceError, match="cannot be read"):
        read_whole(tmp_path, 9)


def test_temporary_files_are_removed_from_a_folder(tmp_path: Path) -> None:
    assert finished_files(tmp_path / "none") == []
    for name in ("b", ".c.123", "a"):
        (tmp_path / name).write_bytes(b"record")
    assert finished_files(tmp_path) == [tmp_path / "a", tmp_path / "b"]
    assert sorted(os.listdir(tmp_path)) == ["a", "b"]


def test_file_is_replaced_atomically(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "file"
    write_whole(path, b"one")
    write_whole(path, b"two")
    assert path.read_bytes() == b"two"

    def full(*args: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "replace", full)
    with pytest.raises(ResourceError, match="cannot be written: No space left"):
        write_whole(path, b"three")
    assert path.read_bytes() == b"two"
    assert os.listdir(tmp_path) == ["file"]
