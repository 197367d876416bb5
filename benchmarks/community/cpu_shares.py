"""Gives processes equal shares of a CPU, so that few cores stand for many machines."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Self

from benchmarks.processes import Skipped

_ROOT = Path("/sys/fs/cgroup")
PERIOD_S = 0.04  # a process that has used up its quota waits for the rest of this
_EMPTY_S = 10.0  # until killed processes have left their group


class CpuShares:
    """One cgroup per machine, of version 1 or 2. Its processes must end before the `with` block.

    Raises:
        processes.Skipped: this user cannot create cgroups with a CPU quota.
    """

    def __init__(self) -> None:
        self._is_v1 = (_ROOT / "cpu" / "cpu.cfs_quota_us").exists()
        self._groups: list[Path] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        until = time.monotonic() + _EMPTY_S
        for group in self._groups:
            while (group / "cgroup.procs").read_text() and time.monotonic() < until:
                time.sleep(0.05)
            group.rmdir()

    def add(self) -> Path:
        """Creates a group without a limit."""
        parent = _ROOT / "cpu" if self._is_v1 else _ROOT
        group = parent / f"p2pnet-bench-{os.getpid()}-{len(self._groups)}"
        try:
            group.mkdir()
            self._groups.append(group)
            self.limit(group, None)
        except OSError as error:
            raise Skipped(f"equal CPU shares need root and cgroups with `cpu`: {error}") from None
        return group

    def limit(self, group: Path, cores: float | None) -> None:
        """Sets a group's share of one core; None lifts the limit."""
        period_us = round(PERIOD_S * 1e6)
        quota_us = None if cores is None else round(cores * period_us)
        if self._is_v1:
            (group / "cpu.cfs_period_us").write_text(str(period_us))
            (group / "cpu.cfs_quota_us").write_text(str(quota_us or -1))
        else:
            (group / "cpu.max").write_text(f"{quota_us or 'max'} {period_us}")

    @staticmethod
    def command(group: Path, *command: str) -> list[str]:
        """Wraps a command so that it runs in a group."""
        return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs"), *command]
