"""Locks, private files, and changes to open or mapped files work alike on every system."""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from p2pnet.base.datadir import DataDir, create_private, open_locked, write_whole
from p2pnet.errors import ResourceError
from p2pnet.net import identity
from p2pnet.platforms import files
from p2pnet.platforms.permissions import is_private, make_private
from p2pnet.storage.blob_store import BlobStore

WINDOWS = sys.platform == "win32"
BINARY = b"a\nb\r\nc\x1ad"  # text mode would change the newlines, and end at Ctrl-Z
HOLD_LOCK = """
import sys
from pathlib import Path
from p2pnet.base.datadir import DataDir
DataDir(Path(sys.argv[1])).open()
print(flush=True)
sys.stdin.read()
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (path := tmp_path / "Zoë 王 & co").mkdir()
    return path


def share(path: Path) -> None:
    """Gives all users all rights."""
    if sys.platform == "win32":
        import win32security as security

        everyone = security.ConvertStringSecurityDescriptorToSecurityDescriptor(
            "D:(A;OICI;FA;;;WD)", security.SDDL_REVISION_1
        )
        security.SetFileSecurity(str(path), security.DACL_SECURITY_INFORMATION, everyone)
    else:
        path.chmod(0o777)


def test_data_dir_is_locked_until_its_process_ends(folder: Path) -> None:
    command = (sys.executable, "-c", HOLD_LOCK, str(folder))
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        assert node.stdout is not None
        assert node.stdout.readline()
        with pytest.raises(ResourceError, match="another node is running"):
            DataDir(folder).open()
    data = DataDir(folder)
    data.open()
    data.close()


@pytest.mark.skipif(WINDOWS, reason="no earlier release ran on Windows")
def test_lock_of_a_released_node_excludes_ours(folder: Path) -> None:
    import fcntl

    with (folder / "lock").open("wb") as theirs:
        fcntl.flock(theirs, fcntl.LOCK_EX)
        with pytest.raises(ResourceError, match="another node is running"):
            DataDir(folder).open()


def test_locked_file_can_be_read_written_anywhere_and_renamed(folder: Path) -> None:
    (folder / "part").write_bytes(b"__")
    file = open_locked(folder / "part")
    assert file is not None
    with file:
        assert open_locked(folder / "part") is None
        file.write(BINARY)
        file.seek(0)
        file.write(b"01")
        file.flush()
        buffer = memoryview(bytearray(20))
        assert buffer[: files.read_into(buffer, file.fileno(), 2)] == BINARY
        assert os.lseek(file.fileno(), 0, os.SEEK_CUR) == 2
        files.replace(file.name, folder / "whole")
        assert (folder / "whole").read_bytes() == b"01" + BINARY


def test_blob_is_stored_while_open_and_dropped_while_read(folder: Path) -> None:
    store, data = BlobStore(folder, 1 << 30), BINARY * (1 << 20)
    digest = hashlib.sha256(data).hexdigest()
    with store.receiving(len(data), digest) as file:
        file.write(data)
        store.put_received(file, digest)
    assert os.listdir(folder) == [digest]
    with store.open(digest) as reader:
        store.drop(digest)
        assert reader.read() == data
    assert not os.listdir(folder)


def test_replacing_waits_for_a_reader(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_whole(folder / "file", b"old")
    with (folder / "file").open("rb") as reader:
        monkeypatch.setattr(time, "sleep", lambda seconds: reader.close())
        write_whole(folder / "file", BINARY)
        assert reader.closed == WINDOWS
    assert [path.read_bytes() for path in folder.iterdir()] == [BINARY]


def test_key_is_private_in_a_shared_folder_and_refused_once_shared(folder: Path) -> None:
    share(folder)
    key = identity.load_or_create(folder / "identity")
    create_private(folder / "identity", BINARY)  # the first one stays
    assert is_private(folder / "identity")
    share(folder / "identity")
    with pytest.raises(ResourceError, match="others can open.*" + ("icacls" if WINDOWS else "600")):
        identity.load(folder / "identity")
    for path in (folder, folder / "identity"):
        make_private(path)
    assert identity.load(folder / "identity").seed == key.seed


@pytest.mark.skipif(not WINDOWS, reason="on Unix, the user chooses a directory's mode")
def test_shared_data_dir_is_made_private_unless_it_has_other_files(folder: Path) -> None:
    share(folder)
    (folder / "holiday.jpg").touch()
    data = DataDir(folder)
    with pytest.raises(ResourceError, match="other users can change the files"):
        data.open()
    (folder / "holiday.jpg").rename(folder / "config.toml")
    data.open()
    data.close()
    assert is_private(folder)


@pytest.mark.skipif(WINDOWS, reason="there the whole folder is made private")
def test_only_p2pnets_files_become_private_in_a_shared_data_dir(folder: Path) -> None:
    identity.load_or_create(folder / "identity")
    (folder / "keeper" / ("0" * 32)).mkdir(parents=True)
    for name in ("holiday.jpg", "events.jsonl", f"keeper/{'0' * 32}/1"):  # as 0.6.0 left them
        (folder / name).touch()
    for name in (".", "holiday.jpg", "events.jsonl", "keeper"):
        share(folder / name)
    data = DataDir(folder)
    data.open()
    data.close()
    write_whole(folder / "seat", b"")
    assert [path.name for path in folder.iterdir() if not is_private(path)] == ["holiday.jpg"]


@pytest.mark.skipif(WINDOWS, reason="imitates macOS")
def test_macos_flushes_the_disk_and_allows_more_files(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import fcntl
    import resource

    calls: list[object] = []
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", lambda descriptor, command: calls.append(command))
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (256, 2**63 - 1))
    monkeypatch.setattr(resource, "setrlimit", lambda kind, limits: calls.append(limits))
    write_whole(folder / "file", b"")
    files.raise_open_files_limit()
    assert calls == [51, 51, (10_240, 2**63 - 1)]  # the file, and then its folder
