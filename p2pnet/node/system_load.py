"""Monitors CPU and GPU load, battery and metered connections."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from functools import partial

import psutil

from p2pnet.base.units import CPU, CUDA
from p2pnet.gossip.gossip_events import Member
from p2pnet.net import multiaddr
from p2pnet.net.interfaces import is_our_host
from p2pnet.node.contribution import MachineState
from p2pnet.node.nvidia_cards import visible_card
from p2pnet.platforms import priorities, system
from p2pnet.platforms.gpu_counters import GpuCounters
from p2pnet.platforms.graphics_drivers import nvidia_smi
from p2pnet.platforms.power import MeteredCheck, is_on_battery

GPU_LOAD_TIMEOUT_S = 3.0


class MachineMonitor:
    """Samples the machine's state. This process and low-priority programs do not count as load.

    Args:
        members: returns the members that could take over this node's work.
        device: torch's name of the node's GPU, or else of the CPU.
    """

    def __init__(self, members: Callable[[], Sequence[Member]], device: str = CPU) -> None:
        self._gpu_load: Callable[[], float] = partial(_gpu_load, device)
        if system.NAME == "Windows" and device != CPU:  # NVIDIA supports `pmon` only on Linux
            self._gpu_load = GpuCounters().other_programs_load
        self._members = members
        self._connection = MeteredCheck()
        self._before = _cpu_s()

    def __call__(self) -> MachineState:
        """Returns the current state, with the CPU load averaged since the last call."""
        before, now = self._before, _cpu_s()
        self._before = now
        others, passed = (late - early for early, late in zip(before, now, strict=True))
        at = time.localtime()
        return MachineState(
            on_battery=is_on_battery(),
            busy=min(1.0, max(0.0, others) / passed) if passed > 0 else 0.0,
            gpu_busy=self._gpu_load(),
            minute=60 * at.tm_hour + at.tm_min,
            metered=self._connection.is_metered(),
            others=any(map(_hosts_elsewhere, self._members())),
        )


def substitutes(me: str, members: Sequence[Member], trusted: Sequence[str]) -> Sequence[Member]:
    """The members that could take over a node's work. Only a trusted node can replace one."""
    return [each for each in members if each.peer_id in trusted] if me in trusted else members


def _hosts_elsewhere(member: Member) -> bool:
    """Whether a member is a live host with an address that this machine does not have."""
    record = member.member_record
    addrs = filter(multiaddr.can_dial, record.addrs)  # a peer may announce anything
    is_remote = (not is_our_host(multiaddr.parse(addr).host) for addr in addrs)
    return member.state.live and record.capabilities.hosting and any(is_remote)


def _gpu_load(device: str) -> float:
    """The share of an NVIDIA GPU that other programs use; 0 if its driver does not say."""
    kind, _, index = device.partition(":")
    if kind != CUDA or (card := visible_card(int(index))) is None:
        return 0.0
    arguments = "pmon", "-i", str(card.index), "-c", "1", "-s", "u"
    percent = 0
    for line in nvidia_smi(*arguments, timeout_s=GPU_LOAD_TIMEOUT_S).splitlines():
        match line.split():  # gpu, pid, type, sm %, and more; "-" stands for an unknown value
            case [_, pid, _, used, *_] if pid.isdecimal() and used.isdecimal():
                # In a container, this process may be listed under the id that it has outside.
                if int(pid) != os.getpid() and psutil.pid_exists(int(pid)):
                    percent += int(used)
    return min(1.0, percent / 100)


def _cpu_s() -> tuple[float, float]:
    """Returns the CPU time of other programs, and the total including idle time."""
    times = psutil.cpu_times()
    # Linux also counts guest time in `user` and `nice`.
    twice = getattr(times, "guest", 0.0) + getattr(times, "guest_nice", 0.0)
    return priorities.other_programs_cpu_s(times), sum(times) - twice
