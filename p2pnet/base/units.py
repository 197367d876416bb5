"""Parses and formats sizes, durations and devices for users."""

from __future__ import annotations

import re
from dataclasses import dataclass

from p2pnet.errors import UsageError

_UNITS = {
    "": 1, "b": 1,
    "k": 2**10, "kb": 10**3, "kib": 2**10,
    "m": 2**20, "mb": 10**6, "mib": 2**20,
    "g": 2**30, "gb": 10**9, "gib": 2**30,
    "t": 2**40, "tb": 10**12, "tib": 2**40,
}  # fmt: skip

_SECONDS = {"": 1, "s": 1, "m": 60, "min": 60, "h": 3600, "d": 86400, "w": 7 * 86400}


def parse_size(text: str) -> int:
    """A size in bytes; KiB, MiB, GiB, TiB are powers of 1024, KB to TB of 1000.

    Raises:
        UsageError: not a size.
    """
    return int(_parse_quantity(text, _UNITS, "a size: use for example 512MiB or 4GiB"))


def parse_rate(text: str) -> float:
    """Parses a bit rate such as 50Mbit, or 0, into bytes per second. Raises UsageError."""
    match = re.fullmatch(r"\s*(\d+(?:\.\d+)?)\s*([kmg]?)bit(?:/s)?\s*|0", text, re.IGNORECASE)
    if match is None:
        raise UsageError(f"{text!r} is not a rate: use for example 50Mbit, or 0")
    if match[1] is None:
        return 0.0
    thousands = ["", "k", "m", "g"].index(match[2].lower())
    return float(match[1]) * 1000.0**thousands / 8


def parse_duration(text: str) -> float:
    """A duration in seconds; units are s (default), m or min, h, d, w.

    Raises:
        UsageError: not a duration.
    """
    return _parse_quantity(text, _SECONDS, "a duration: use for example 30d, 12h or 90s")


def _parse_quantity(text: str, units: dict[str, int], expected: str) -> float:
    match = re.fullmatch(r"\s*(\d+(?:\.\d+)?)\s*([a-zA-Z]*)\s*", text)
    if not match or match[2].lower() not in units:
        raise UsageError(f"{text!r} is not {expected}")
    return float(match[1]) * units[match[2].lower()]


def parse_step_range(text: str) -> tuple[int, int]:
    """Parses a range of steps, "A:B"; raises UsageError."""
    match = re.fullmatch(r"\s*(\d{1,15})\s*:\s*(\d{1,15})\s*", text)
    if not match:
        raise UsageError(f"{text!r} does not name two steps: use for example 0:200")
    return int(match[1]), int(match[2])


@dataclass(frozen=True, slots=True)
class Hours:
    """A daily time window in minutes after midnight. It spans midnight if `end` <= `begin`."""

    begin: int
    end: int

    def has(self, minute: int) -> bool:
        """Whether the window includes a minute of the day."""
        if self.begin < self.end:
            return self.begin <= minute < self.end
        return minute >= self.begin or minute < self.end

    def __str__(self) -> str:
        begin, end = (f"{at // 60:02}:{at % 60:02}" for at in (self.begin, self.end))
        return f"{begin}-{end}"


def parse_hours(text: str) -> Hours:
    """Parses a time window such as 22:00-07:00. Raises UsageError."""
    match = re.fullmatch(r"\s*(\d{1,2}):(\d\d)\s*-\s*(\d{1,2}):(\d\d)\s*", text)
    if match is not None:
        hour, minute, end_hour, end_minute = map(int, match.groups())
        begin, end = 60 * hour + minute, 60 * end_hour + end_minute
        day = 24 * 60
        if max(minute, end_minute) < 60 and begin < day and end <= day and begin != end % day:
            return Hours(begin, end % day)
    raise UsageError(f"{text!r} is not a time window: use for example 22:00-07:00")


def format_size(size_bytes: float) -> str:
    """A size for display: "1.5 GiB"."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size_bytes < 1024:
            return f"{size_bytes:.0f} {unit}" if unit == "B" else f"{size_bytes:.1f} {unit}"
        size_bytes /= 1024
    return f"{size_bytes:.1f} TiB"


def format_duration(seconds: float) -> str:
    """A duration for display: "12 s", "41 min", "5 h 12 min"."""
    if seconds < 60:
        return f"{seconds:.0f} s"
    hours, minutes = divmod(int(seconds) // 60, 60)
    return f"{hours} h {minutes} min" if hours else f"{minutes} min"


AUTO_DEVICE, CPU = "auto", "cpu"
CUDA, MPS = "cuda", "mps"  # torch's names for the GPUs of NVIDIA and AMD, and of Apple
GPU_ENVIRONMENT = {
    "CUDA_DEVICE_ORDER": "PCI_BUS_ID",  # numbers GPUs like `nvidia-smi`, not by speed
    "CUBLAS_WORKSPACE_CONFIG": ":4096:8",  # makes cuBLAS deterministic
    "PYTORCH_ENABLE_MPS_FALLBACK": "1",  # the CPU computes what Apple's GPUs lack
    "TORCH_DISABLE_NATIVE_JIT": "1",  # it crashes without a compiler: pytorch issue 196977
}
_CUDA = re.compile(r"cuda(:\d{1,2})?")


@dataclass(frozen=True, slots=True)
class Device:
    """A node's GPU, or else its CPU. Only a GPU has more than a name and a title.

    Attributes:
        name, title: torch's name ("cpu", "cuda:0"), and the one for display.
        memory_bytes: the GPU's free memory.
        gflops: its speed in fp32 GFLOP/s.
        shares_memory: it has no memory of its own, and uses the main memory.
        ram_bytes: the main memory that the node contributes beside it.
        is_slow: the CPU is faster, so the GPU only gets networks that exceed `ram_bytes`.
    """

    name: str = CPU
    title: str = CPU
    memory_bytes: int = 0
    gflops: float = 0.0
    shares_memory: bool = False
    ram_bytes: int = 0
    is_slow: bool = False


def parse_device(text: str) -> str:
    """Checks the value of `join --device`: auto, cpu, mps, cuda or cuda:N.

    Raises:
        UsageError: anything else.
    """
    if text not in (AUTO_DEVICE, CPU, MPS) and not _CUDA.fullmatch(text):
        raise UsageError(f"{text!r} is not a device: use auto, cpu, mps, cuda or e.g. cuda:1")
    return text
