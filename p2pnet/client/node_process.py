"""Runs `p2pnet join` as a child process, which ends with this one."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any

from p2pnet.platforms.processes import OWN_GROUP, ask_to_stop, close_in_forks

P2PNET = (sys.executable, "-m", "p2pnet")


class NodeProcess:
    """One node process. `peer_id`, `addrs` and `link` are known after `wait_ready`.

    Args:
        command: a `join` command.
        log: its standard error, as for `subprocess.Popen`.
    """

    def __init__(
        self,
        command: Sequence[str],
        data_dir: Path,
        log: IO[str] | int,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self.data_dir, self.peer_id = data_dir, ""
        self.addrs: tuple[str, ...] = ()
        self.link: str | None = None
        self.process = subprocess.Popen(
            [*command, "--json", "--until-eof", "--data-dir", str(data_dir)],
            stdin=subprocess.PIPE,  # closes however this process ends, which makes the node leave
            stdout=subprocess.PIPE,
            stderr=log,
            encoding="utf-8",
            errors="replace",
            env=environment,
            **OWN_GROUP,  # Ctrl-C reaches only this process, which then stops the node
        )
        assert self.process.stdin is not None
        close_in_forks(self.process.stdin)

    @property
    def alive(self) -> bool:
        """Whether the process is running."""
        return self.process.poll() is None

    def wait_ready(self, timeout_s: float) -> bool:
        """Waits for the node's first line of output. Returns whether it has started in time."""
        assert self.process.stdout is not None
        watchdog = threading.Timer(timeout_s, self.process.kill)
        watchdog.start()
        try:
            event: dict[str, Any] = json.loads(self.process.stdout.readline() or "{}")
        finally:
            watchdog.cancel()
        if event.get("event") != "ready":
            return False
        self.peer_id, self.addrs, self.link = event["peer_id"], tuple(event["addrs"]), event["link"]
        return True

    def ask_to_stop(self) -> None:
        """Makes the node relocate its VNodes and leave, without waiting for that."""
        if self.alive:
            ask_to_stop(self.process)

    def close(self, timeout_s: float) -> bool:
        """Waits for the process to end, or kills it, also at Ctrl-C. Returns False if it had to."""
        try:
            self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return False
        finally:
            self.process.kill()  # no effect if it has ended
            self.process.wait()
            for pipe in (self.process.stdin, self.process.stdout):
                if pipe is not None:
                    pipe.close()
        return True
