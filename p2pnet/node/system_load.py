"""Observes what else this machine does, and gives other programs precedence."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from p2pnet.base import system
from p2pnet.gossip.gossip_events import Member
from p2pnet.net import multiaddr
from p2pnet.net.interfaces import is_our_host
from p2pnet.node.contribution import MachineState

_SUPPLIES = Path("/sys/class/power_supply")
_ASK_S = 2
_ASK_AGAIN_S = 60.0

NICENESS_MAX = 19  # the lowest priority
# Of everything but computing: peers take a node for dead that does not answer for seconds.
NICENESS = 10


def lower_priority() -> None:
    """Gives this process a low priority for the CPU, and the lowest for the disk.

    Call it before starting any thread: on Linux each has its own.
    """
    with suppress(OSError):
        os.nice(NICENESS)
    system.lower_io_priority()


class MachineMonitor:
    """Each call says what the machine has done since the last one.

    Programs of a low priority, such as this one, do not count as busy. `members`: of the swarm.
    """

    def __init__(self, members: Callable[[], Sequence[Member]]) -> None:
        self._members = members
        self._line = _Line()
        self._before = _cpu_s()

    def __call__(self) -> MachineState:
        """See the class."""
        before, now = self._before, _cpu_s()
        self._before = now
        others, passed = (late - early for early, late in zip(before, now, strict=True))
        at = time.localtime()
        return MachineState(
            on_battery=_is_on_battery(),
            busy=min(1.0, max(0.0, others) / passed) if passed > 0 else 0.0,
            minute=60 * at.tm_hour + at.tm_min,
            metered=self._line.is_metered(),
            others=any(map(_hosts_elsewhere, self._members())),
        )


def _hosts_elsewhere(member: Member) -> bool:
    """Whether a member is a live host with an address that this machine does not have."""
    record = member.member_record
    addrs = filter(multiaddr.can_dial, record.addrs)  # a peer may announce anything
    is_remote = (not is_our_host(multiaddr.parse(addr).host) for addr in addrs)
    return member.state.live and record.capabilities.hosting and any(is_remote)


def _cpu_s() -> tuple[float, float]:
    """The CPU time of other programs, and all of it, idle or not."""
    times = psutil.cpu_times()
    # Linux has that of virtual machines also in `user` and `nice`.
    twice = getattr(times, "guest", 0.0) + getattr(times, "guest_nice", 0.0)
    return system.other_programs_cpu_s(times), sum(times) - twice


def _is_on_battery() -> bool:
    if not (system.IS_LINUX and _SUPPLIES.is_dir()):
        try:
            battery = psutil.sensors_battery()
        except (AttributeError, OSError, RuntimeError, ValueError):  # none, or not readable
            return False
        return battery is not None and battery.power_plugged is False
    # Drivers name them as they like; those with the scope "Device" are a mouse's, for example.
    own = [it for it in _SUPPLIES.glob("*") if _read(it / "scope") != "Device"]
    batteries = [it for it in own if _read(it / "type") in ("Battery", "UPS")]
    plugged = any(_read(it / "online") in ("1", "2") for it in own if it not in batteries)
    return not plugged and any(_read(it / "status") == "Discharging" for it in batteries)


def _read(file: Path) -> str:
    return system.read_kernel(file).strip()


class _Line:
    """Whether this machine's connection is metered: on Linux, NetworkManager knows."""

    _METERED = ("u 1", "u 3")  # yes, and probably
    _ASK = (
        *("busctl", "--system", "--auto-start=no", f"--timeout={_ASK_S}", "get-property"),
        *("org.freedesktop.NetworkManager", "/org/freedesktop/NetworkManager"),
        *("org.freedesktop.NetworkManager", "Metered"),
    )

    def __init__(self) -> None:
        self._metered = False
        self._ask_at = 0.0

    def is_metered(self) -> bool:
        """Asks; False where nobody can tell, who is not asked again for a while."""
        if not system.IS_LINUX or time.monotonic() < self._ask_at:
            return False
        try:
            done = subprocess.run(
                self._ASK, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL, timeout=2 * _ASK_S, check=True,
            )  # fmt: skip
        except (OSError, subprocess.SubprocessError):
            if self._metered:  # it may only be starting again
                self._metered = False
                return True
            self._ask_at = time.monotonic() + _ASK_AGAIN_S
            return False
        self._metered = done.stdout.decode(errors="replace").strip() in self._METERED
        return self._metered
