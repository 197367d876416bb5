"""Reads the CPU and memory limits of a container or system service from cgroups v1 and v2."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from p2pnet.platforms.system import read_kernel

_UNLIMITED_BYTES = 1 << 60  # v1 expresses "unlimited" as a very large number
# Above `memory.high` a cgroup is throttled so heavily that it is effectively a limit.
_MEMORY = ("memory.max", "memory.high", "memory.limit_in_bytes")


@dataclass(frozen=True)
class Limits:
    """The limits of this process. None means unlimited."""

    cpus: float | None = None
    memory_bytes: int | None = None
    free_bytes: int | None = None  # of `memory_bytes`; the page cache counts as free


def own_limits(proc: Path = Path("/proc/self"), root: Path = Path("/")) -> Limits:
    """Returns the tightest limits among this process's cgroups, or no limits if there are no
    cgroups.
    """
    cpus: list[float] = []
    memory: list[int] = []
    free: list[int] = []
    for group in _groups(proc, root):
        if (cpu := _cpus(group)) is not None:
            cpus.append(cpu)
        values = [value for name in _MEMORY if (value := _number(group, name)) is not None]
        limit = min(values, default=_UNLIMITED_BYTES)
        if limit < _UNLIMITED_BYTES:
            memory.append(limit)
            free.append(max(0, limit - _used(group)))
    return Limits(min(cpus, default=None), min(memory, default=None), min(free, default=None))


def _groups(proc: Path, root: Path) -> Iterator[Path]:
    """Yields the directories of this process's cgroups and of their ancestors."""
    mounts, lines = (read_kernel(proc / name).splitlines() for name in ("mountinfo", "cgroup"))
    own: dict[str, str] = {}  # paths by controller; v2 uses the empty name
    for line in lines:
        _, controllers, path = line.split(":", 2)
        own |= dict.fromkeys(controllers.split(","), path)
    for line in mounts:
        before, _, after = line.partition(" - ")
        kind, _, options = after.split(" ", 2)
        if kind == "cgroup2":
            limited = [""]
        elif kind == "cgroup":
            limited = [name for name in ("cpu", "memory") if name in options.split(",")]
        else:
            continue
        mounted, point = before.split(" ")[3:5]
        top = root / point.lstrip("/")
        for path in dict.fromkeys(own[name] for name in limited if name in own):
            # In a container the mount is often the process's own cgroup, while the path is the
            # host's.
            inner = path.removeprefix(mounted.rstrip("/")).strip("/")
            group = top / inner
            if ".." in group.parts or not group.is_dir():
                group = top
            while group != top:
                yield group
                group = group.parent
            yield top


def _cpus(group: Path) -> float | None:
    words = read_kernel(group / "cpu.max").split()
    if len(words) == 2 and words[0] != "max":
        return int(words[0]) / int(words[1])
    quota, period = _number(group, "cpu.cfs_quota_us"), _number(group, "cpu.cfs_period_us")
    return quota / period if quota is not None and period and quota > 0 else None


def _used(group: Path) -> int:
    used = _number(group, "memory.current") or _number(group, "memory.usage_in_bytes") or 0
    stat = dict(line.split(" ", 1) for line in read_kernel(group / "memory.stat").splitlines())
    # In v1 the plain statistic excludes child cgroups, although the usage includes them.
    return used - int(stat.get("total_inactive_file") or stat.get("inactive_file") or 0)


def _number(group: Path, name: str) -> int | None:
    text = read_kernel(group / name).strip()
    return int(text) if text.lstrip("-").isdigit() else None
