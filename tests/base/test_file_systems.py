"""Keys and sockets on a file system without permissions and hard links, which is simulated here.

tests/cluster/node/test_external_disks.py mounts real ones.
"""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from p2pnet.base import datadir
from p2pnet.base.datadir import DataDir, create_private, create_whole
from p2pnet.errors import ResourceError
from p2pnet.net import identity
from p2pnet.platforms import file_systems
from p2pnet.platforms.file_systems import keeps_permissions, mount_of


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A simulated exFAT directory, whose parent all users may enter."""

    def link(*paths: object) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        point = Path(name).resolve() / "my disk"
        point.mkdir()
        for path in (point.parent, point):
            path.chmod(0o755)
        mounts = [
            SimpleNamespace(device="/dev/sda1", mountpoint="/", fstype="ext4"),
            SimpleNamespace(device="/dev/sdb1", mountpoint=str(point), fstype="exfat"),
        ]
        monkeypatch.setattr(psutil, "disk_partitions", lambda all: mounts)
        monkeypatch.setattr(os, "link", link)
        for module in (file_systems, datadir, identity):
            monkeypatch.setattr(module, "keeps_permissions", lambda directory: False)
        yield point


def test_ordinary_directory_keeps_permissions(tmp_path: Path) -> None:
    assert keeps_permissions(tmp_path)
    assert not list(tmp_path.iterdir())


def test_no_key_is_created_where_others_could_read_it(disk: Path) -> None:
    with pytest.raises(ResourceError, match=r"\(exFAT\).*-t exfat .*umask=077 /dev/sdb1 '/.*disk'"):
        identity.load_or_create(disk / "identity")
    assert not list(disk.iterdir())
    assert mount_of(disk.parent).kind == "ext4"


def test_key_is_used_only_while_others_cannot_reach_the_disk(disk: Path) -> None:
    disk.parent.chmod(0o700)
    key = identity.load_or_create(disk / "identity")
    (disk / "identity").chmod(0o777)
    assert identity.load_or_create(disk / "identity").seed == key.seed
    disk.parent.chmod(0o755)
    with pytest.raises(ResourceError, match="exFAT") as raised:
        identity.load(disk / "identity")
    assert "chmod" not in str(raised.value)


def test_first_key_wins_without_hard_links(disk: Path) -> None:
    for content in (b"first", b"second"):
        create_private(disk / "key", content)
    assert [path.read_bytes() for path in disk.iterdir()] == [b"first"]
    with pytest.raises(OSError, match="not permitted"):  # a lock is no substitute for shared logs
        create_whole(disk / "entry", b"", 0o644)


def test_control_socket_is_elsewhere(disk: Path) -> None:
    data = DataDir(disk)
    data.open()
    try:
        assert not data.new_socket().is_relative_to(disk)
    finally:
        data.close()
