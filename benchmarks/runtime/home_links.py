"""Emulates home connections on this machine, with network namespaces.

`tc` limits the bandwidth. The delay comes from netem if the kernel has it, and otherwise from
Debian's vde-wirefilter, between two tap devices on the host's uplink.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.processes import Failed, Processes, Skipped
from benchmarks.runtime.nodes import Swarm, on_core
from benchmarks.systems import ROOT
from p2pnet.demo.virtual_internet import Internet, missing_requirement

_NETEM = ("tc", "qdisc", "add", "dev", "lo", "root", "netem", "delay", "1ms")
_TAPS = ("vde_switch", "wirefilter")
_START_S = 10.0


@dataclass(frozen=True)
class Speed:
    """A home link's bandwidth, and the round-trip time between two such homes."""

    up_mbit: float = 20
    down_mbit: float = 100
    round_trip_ms: float = 50


_FAST = Speed(1000, 1000, 4)


def why_no_homes() -> str:
    """The reason why this machine cannot emulate home links; empty if it can."""
    if why := missing_requirement():
        return why
    if _has_netem() or all(map(shutil.which, _TAPS)):
        return ""
    return "This kernel has no netem to delay packets: install vde-switch and vde-wirefilter."


def _has_netem() -> bool:
    return not subprocess.run(["unshare", "--net", *_NETEM], capture_output=True).returncode


class HomeLinks(Internet):
    """A virtual internet whose hosts have slow links. Its processes end with `processes`.

    Args:
        fast: make all links fast, whatever is requested.

    Raises:
        processes.Skipped: this machine cannot emulate it.
    """

    def __init__(self, processes: Processes, directory: Path, *, fast: bool = False) -> None:
        if why := why_no_homes():
            raise Skipped(why)
        super().__init__()
        self._processes, self._directory = processes, directory
        self._netem, self._fast = _has_netem(), fast

    def at_line(self, speed: Speed) -> str:
        """Adds a publicly reachable host behind a slow link."""
        host = self.public()
        self._shape(host, speed)
        return host

    def behind_nat(self, speed: Speed) -> str:
        """Adds a host behind its own NAT router, which has a slow link."""
        host = self.home()
        self._shape(self._homes[host][0], speed)
        return host

    def _shape(self, host: str, speed: Speed) -> None:
        """Slows down the link of the public host or the router that was added last."""
        speed = _FAST if self._fast else speed
        here = f"p{self._count}"  # the link's end in the core network
        one_way_ms = speed.round_trip_ms / 4  # each packet crosses two links
        if self._netem:
            delay = ("netem", "delay", f"{one_way_ms}ms", "limit", "10000")
            for where, device in ((host, "out"), ("core", here)):
                self._in(where, "tc", "qdisc", "add", "dev", device, "root", "handle", "1:", *delay)
        self.change(host, speed)
        if not self._netem:
            self._delay(here, one_way_ms)

    def change(self, host: str, speed: Speed) -> None:
        """Changes the bandwidth of a host's link."""
        number = host.removeprefix("pub").removeprefix("nat")
        here, speed = f"p{number}", _FAST if self._fast else speed
        for where, device, mbit in ((host, "out", speed.up_mbit), ("core", here, speed.down_mbit)):
            self.limit(where, device, mbit, *(("parent", "1:1") if self._netem else ()))

    def address_of(self, host: str) -> str:
        """The IP address of a host added by `at_line`."""
        return f"11.0.{host.removeprefix('pub')}.2"

    def sent_bytes(self, hosts: Sequence[str]) -> int:
        """The bytes that these hosts have sent so far."""
        return sum(self._counters(host)["tx"]["bytes"] for host in hosts)

    def traffic_bytes(self, host: str) -> int:
        """The bytes that a host has sent and received so far."""
        return sum(self._counters(host)[direction]["bytes"] for direction in ("tx", "rx"))

    def _counters(self, host: str) -> dict[str, dict[str, int]]:
        device = "eth" if self.is_home(host) else "out"
        show = self.command(host, "ip", "-s", "-j", "link", "show", "dev", device)
        (link,) = json.loads(subprocess.run(show, capture_output=True, check=True).stdout)
        return dict(link["stats64"])

    def _delay(self, device: str, one_way_ms: float) -> None:
        """Inserts bridge - tap - wirefilter - tap between the device and the core network."""
        bridge, near, far = (f"{kind}-{device}" for kind in ("b", "n", "f"))
        self._in("core", "ip", "link", "add", bridge, "type", "bridge")
        for tap, of in ((near, bridge), (far, "bridge0")):
            self._in("core", "ip", "tuntap", "add", tap, "mode", "tap")
            self._in("core", "ip", "link", "set", tap, "master", of)
            self._in("core", "ip", "link", "set", tap, "up")
        self._in("core", "ip", "link", "set", device, "master", bridge)
        self._in("core", "ip", "link", "set", bridge, "up")
        switch = self._directory / device
        self._start("vde_switch", "--hub", "--tap", near, "--sock", str(switch))
        until = time.monotonic() + _START_S
        while not (switch / "ctl").exists():
            if time.monotonic() > until:
                raise Failed("vde_switch does not start")
            time.sleep(0.01)
        self._start("wirefilter", "-v", f"{switch}:tap://{far}", "-d", f"{one_way_ms:g}")

    def _start(self, *command: str) -> None:
        self._processes.start(self.command("core", *command), ROOT)


class HomeSwarm(Swarm):
    """Nodes behind home links, and a client on the first one, which has its own core.

    Args:
        memory: each node's limit, such as "1GiB".
        first_memory: the first node's limit, if it differs.
    """

    listen = "/ip4/0.0.0.0/tcp/0"

    def __init__(
        self,
        processes: Processes,
        directory: Path,
        internet: HomeLinks,
        speeds: Sequence[Speed],
        *,
        memory: str = "6GiB",
        first_memory: str = "",
    ) -> None:
        self._internet, self._memory = internet, (first_memory or memory, memory)
        self.homes = [internet.at_line(speed) for speed in speeds]
        directory.mkdir()
        super().__init__(processes, directory, len(speeds))

    def at(self, number: int, *command: str) -> list[str]:
        return self._internet.command(self.homes[number], *on_core(min(number, 1)), *command)

    def options(self, number: int) -> list[str]:
        return [*super().options(number), "--memory", self._memory[min(number, 1)]]
