"""The gateway's folder in a data dir."""

from __future__ import annotations

import errno
import os
import re
import socket
import stat
from pathlib import Path

import pytest

from p2pnet.errors import ResourceError
from p2pnet.hivemind.datadir import GatewayDir


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_a_second_gateway_is_refused_and_names_the_first(tmp_path: Path) -> None:
    first = GatewayDir(tmp_path)
    first.open()
    with pytest.raises(ResourceError, match=f"process {os.getpid()}"):
        GatewayDir(tmp_path).open()
    first.close()
    again = GatewayDir(tmp_path)
    again.open()
    again.close()


def test_it_is_private(tmp_path: Path) -> None:
    home = GatewayDir(tmp_path / "node")
    home.open()
    assert mode(home.path) == 0o700
    assert mode(home.new_run_dir()) == 0o700
    home.close()


def test_sockets_of_a_dead_gateway_are_removed(tmp_path: Path) -> None:
    home = GatewayDir(tmp_path)
    home.open()
    left = home.new_run_dir()
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(left / "hivemind-x.sock"))
    assert home.new_run_dir() != left
    home.close()
    left.mkdir()
    (left / "hivemind-x.sock").touch()
    home.open()
    assert not left.exists()
    home.close()


def test_a_long_path_has_its_sockets_elsewhere(tmp_path: Path) -> None:
    home = GatewayDir(tmp_path / ("long" * 30))
    home.open()
    run_dir = home.new_run_dir()
    assert len(os.fsencode(run_dir)) < 70
    assert mode(run_dir) == 0o700
    home.close()
    assert not run_dir.exists()


def test_a_chosen_port_is_remembered(tmp_path: Path) -> None:
    wanted = ("/ip4/0.0.0.0/tcp/0", "/ip4/0.0.0.0/udp/0/quic", "/ip4/127.0.0.1/tcp/9")
    home = GatewayDir(tmp_path)
    home.open()
    chosen = home.with_ports(wanted)
    assert re.fullmatch(r"/ip4/0\.0\.0\.0/tcp/[1-9]\d+", chosen[0])
    assert re.fullmatch(r"/ip4/0\.0\.0\.0/udp/[1-9]\d+/quic", chosen[1])
    assert chosen[2] == wanted[2]
    home.close()
    again = GatewayDir(tmp_path)
    again.open()
    assert again.with_ports(wanted) == chosen
    others = again.with_ports(wanted, others=True)
    assert others != chosen
    assert again.with_ports(wanted) == others
    again.close()


def test_unreadable_ports_are_chosen_again(tmp_path: Path) -> None:
    home = GatewayDir(tmp_path)
    home.open()
    (home.path / "ports").write_text("[1")
    assert "/tcp/0" not in home.with_ports(("/ip4/0.0.0.0/tcp/0",))[0]
    (home.path / "ports").write_text('{"/ip4/0.0.0.0/tcp/0": 5}')
    assert "/tcp/0" not in home.with_ports(("/ip4/0.0.0.0/tcp/0",))[0]
    home.close()


def test_a_full_disk_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "write", full)
    home = GatewayDir(tmp_path)
    with pytest.raises(ResourceError, match=r"cannot write to .*: No space left on device"):
        home.open()
    home.close()
