"""The gateway's files, in `gateway/` of a node's data dir. One gateway at a time.

lock       held while a gateway runs; contains its process id
identity   its private key in the hivemind swarm, mode 0600
ports      the free ports it picked, to use them again after a restart
run-*/     sockets between the gateway and hivemind's daemon, while that runs
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import socket
import tempfile
from pathlib import Path

from p2pnet.base.datadir import SOCKET_PATH_BYTES_MAX, lock_file, read_ports, write_whole
from p2pnet.errors import ResourceError, file_errors
from p2pnet.platforms.file_systems import keeps_permissions
from p2pnet.platforms.files import open_descriptor
from p2pnet.platforms.permissions import current_user
from p2pnet.platforms.temporary import is_own_temporary

_RUN = "run-"
_SOCKET_NAME_BYTES = 40  # the longest one, including `run-…/`
_FREE_PORT = re.compile(r"/(tcp|udp)/0(?=/|$)")


class GatewayDir:
    """The gateway's folder in a data dir. Before `open` only its paths can be used."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir.expanduser().absolute()
        self.path = self._data_dir / "gateway"
        self.identity = self.path / "identity"
        self._lock: int | None = None

    def open(self) -> None:
        """Creates the folder, private to this user, locks it and removes old sockets.

        Raises:
            ResourceError: another gateway uses it, or it cannot be written.
        """
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            lock = open_descriptor(self.path / "lock", os.O_RDWR | os.O_CREAT)
        except OSError as error:
            raise ResourceError(
                f"cannot use {self.path} ({error.strerror}): choose another data dir with "
                "--data-dir"
            ) from error
        try:
            lock_file(lock, self.path)
        except BlockingIOError:
            pid = (self.path / "lock").read_bytes()[:32].decode(errors="replace")
            holder = pid.strip() or "unknown"
            raise ResourceError(
                f"another gateway is running in {self._data_dir} (process {holder}): stop it "
                "first, or choose another node's data dir with --data-dir"
            ) from None
        self._lock = lock
        with file_errors(f"cannot write to {self.path}"):
            os.ftruncate(lock, 0)
            os.write(lock, f"{os.getpid()}\n".encode())
        self._remove_run_dirs()

    def close(self) -> None:
        """Removes the sockets and releases the lock."""
        if self._lock is not None:
            self._remove_run_dirs()
            os.ftruncate(self._lock, 0)
            os.close(self._lock)
            self._lock = None

    def new_run_dir(self) -> Path:
        """An empty private folder for sockets, here or in the system's temporary directory.

        Each start of the daemon gets its own, so that cleaning up after one start does not
        affect the next.

        Raises:
            ResourceError: it cannot be created.
        """
        folder, prefix = self._run_place()
        with file_errors(f"cannot write to {folder}"):
            return Path(tempfile.mkdtemp(prefix=prefix, dir=folder))

    def with_ports(self, listen: tuple[str, ...], *, others: bool = False) -> tuple[str, ...]:
        """The multiaddrs with port 0 replaced by the ports of the last run, or free ones.

        Args:
            others: always pick new ports, because the last ones are taken.
        """
        known = {} if others else read_ports(self.path / "ports")
        chosen: dict[str, str] = {}
        for addr in listen:
            if _FREE_PORT.search(addr):
                chosen[addr] = known.get(addr) or _FREE_PORT.sub(_with_free_port, addr)
        if chosen != known:
            write_whole(self.path / "ports", json.dumps(chosen).encode())
        return tuple(chosen.get(addr, addr) for addr in listen)

    def _run_place(self) -> tuple[Path, str]:
        is_short = len(os.fsencode(self.path)) + _SOCKET_NAME_BYTES <= SOCKET_PATH_BYTES_MAX
        if is_short and keeps_permissions(self.path):
            return self.path, _RUN
        name = hashlib.sha256(os.fsencode(self.path)).hexdigest()[:16]
        return Path(tempfile.gettempdir()), f"p2pnet-gateway-{current_user()}-{name}-"

    def _remove_run_dirs(self) -> None:
        folder, prefix = self._run_place()
        for path in folder.glob(f"{prefix}*"):
            if path.is_dir() and is_own_temporary(path):
                shutil.rmtree(path, ignore_errors=True)


def _with_free_port(match: re.Match[str]) -> str:
    kind = socket.SOCK_STREAM if match[1] == "tcp" else socket.SOCK_DGRAM
    with socket.socket(socket.AF_INET, kind) as free:
        free.bind(("", 0))
        return f"/{match[1]}/{free.getsockname()[1]}"


def check_stopped(data_dir: Path) -> None:
    """Raises ResourceError if a gateway is running. Removes the sockets of one that was killed."""
    home = GatewayDir(data_dir)
    home.open()
    home.close()
