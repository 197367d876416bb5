"""A server tells its own user's programs from other users' and from SSH tunnels."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from p2pnet.platforms import system
from p2pnet.platforms.callers import Callers

NOBODY = 65534
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs bash's /dev/tcp")


@pytest.fixture(autouse=True, params=["this system", "as on macOS"])
def lookup(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "as on macOS":
        monkeypatch.setattr(system, "IS_LINUX", False)


def is_own(accepted: socket.socket) -> bool:
    return Callers().is_own_program(accepted.getpeername()[:2], accepted.getsockname()[:2])


def has_known_process(connection: socket.socket) -> bool:
    address = connection.getsockname()[:2]
    return any(each.pid for each in psutil.net_connections("tcp") if each.laddr == address)


@contextmanager
def called_by(shell: str | Path, **options: Any) -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        script = f"exec 3<>/dev/tcp/127.0.0.1/{listener.getsockname()[1]}; read <&3"
        with subprocess.Popen([shell, "-c", script], **options), listener.accept()[0] as accepted:
            yield accepted


@pytest.mark.parametrize(
    ("host", "dialled"), [("127.0.0.1",) * 2, ("::1",) * 2, ("127.0.0.1", "::ffff:127.0.0.1")]
)
def test_an_own_connection_is_recognized_until_it_is_closed(host: str, dialled: str) -> None:
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with socket.create_server((host, 0), family=family) as listener:
            caller = socket.create_connection((dialled, listener.getsockname()[1]))
            accepted, _ = listener.accept()
    except OSError:
        pytest.skip("this machine has no IPv6, or no dual-stack sockets")
    with accepted:
        with caller:
            if sys.platform == "win32" and not has_known_process(caller):
                pytest.skip("Wine does not tell which process has a connection")
            assert is_own(accepted)
        assert not is_own(accepted)  # Linux gives a closed socket the user id of root


@on_linux
def test_another_program_of_this_user_is_recognized() -> None:
    with called_by("bash") as accepted:
        assert is_own(accepted)


@on_linux
def test_a_tunnel_is_not(tmp_path: Path) -> None:
    (tmp_path / "sshd").symlink_to(str(shutil.which("bash")))
    with called_by(tmp_path / "sshd") as accepted:
        assert not is_own(accepted)


@on_linux
def test_another_user_is_not() -> None:
    if os.getuid() != 0:
        pytest.skip("needs root")
    with called_by("bash", user=NOBODY) as accepted:
        assert not is_own(accepted)
