"""A small internet on one machine: public hosts, and home networks behind NAT routers.

It consists of bridges between network namespaces that this module creates, and no packet leaves
them. The namespaces are anonymous, so they disappear with the last process that uses them, however
it ends.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Self

from p2pnet.platforms.system import IS_LINUX

_CLONE_NEWNET = 0x40000000  # for setns(2), which `os` only wraps from Python 3.12 on
_TOOLS = ("ip", "nft", "nsenter", "sysctl", "unshare")


def missing_requirement() -> str:
    """One sentence on what this machine lacks to create networks with NAT, or ""."""
    if not IS_LINUX:
        return "Networks with NAT can only be made on Linux."
    if missing := [tool for tool in _TOOLS if shutil.which(tool) is None]:
        return (
            f"Networks with NAT need {' and '.join(missing)}: install iproute2, nftables, procps "
            "and util-linux."
        )
    made = subprocess.run(["unshare", "--net", "nft", "list", "ruleset"], capture_output=True)
    return "" if made.returncode == 0 else "Only root may make networks with NAT: use sudo."


# A typical home router: inbound packets pass only as replies, and source ports are preserved.
_NAT = """
table ip nat {
  map mapped { type inet_service : ipv4_addr . inet_service; }
  chain pre { type nat hook prerouting priority -100;
    iifname "out" dnat ip to tcp dport map @mapped; }
  chain post { type nat hook postrouting priority 100; oifname "out" masquerade PORTS; }
}
table ip filter {
  chain forward { type filter hook forward priority 0; policy drop;
    iifname "in" accept; ct state established,related accept; ct status dnat accept; }
  chain input { type filter hook input priority 0; policy drop;
    iifname { "in", "lo" } accept; ct state established,related accept; }
}
"""


def _enter(space: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.setns(space, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot enter a network")


_QUEUE_MS = 100  # how long a router queues packets before dropping them
_BURST_BYTES = 128 << 10


class Internet:
    """Creates public hosts and hosts behind NAT, each identified by a name.

    A public address is 11.0.N.2, in an IP group of its own. Hosts in a home network have
    192.168.N.2, 192.168.N.3 and so on.
    """

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._namespaces: dict[str, str] = {}  # the path of each host's namespace
        self._count = 0
        self._symmetric: set[str] = set()
        self._homes: dict[str, tuple[str, int, int]] = {}  # (router, subnet, last octet)

    def __enter__(self) -> Self:
        self._namespace("core")
        self._in("core", "ip", "link", "add", "bridge0", "type", "bridge")
        self._in("core", "ip", "link", "set", "bridge0", "up")
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def public(self) -> str:
        """Adds a publicly reachable host."""
        host = self._namespace(f"pub{self._count + 1}")
        self._plug(host)
        return host

    def home(self, *, symmetric: bool = False) -> str:
        """Adds a host behind its own NAT router.

        A `symmetric` NAT maps each connection to an unpredictable port.
        """
        router = self._namespace(f"nat{self._count + 1}")
        number = self._plug(router)
        self._in(router, "ip", "link", "add", "in", "type", "bridge")
        self._in(router, "ip", "link", "set", "in", "up")
        self._address(router, "in", f"192.168.{number}.1/24")
        self._in(router, "sysctl", "-qw", "net.ipv4.ip_forward=1")
        if symmetric:
            self._symmetric.add(router)
        nat = _NAT.replace("PORTS", "fully-random" if symmetric else "")
        self._in(router, "nft", "-f", "-", stdin=nat)
        return self._at_home(router, number, 2)

    def beside(self, host: str) -> str:
        """Adds a host to a home network. `host` must be its most recent one."""
        router, number, place = self._homes[host]
        return self._at_home(router, number, place + 1)

    def _at_home(self, router: str, number: int, place: int) -> str:
        host = self._namespace(f"home{number}" + (f"-{place}" if place > 2 else ""))
        self._homes[host] = (router, number, place)
        self._link(router, f"in{place}", host, "eth")
        self._in(router, "ip", "link", "set", f"in{place}", "master", "in")
        self._address(host, "eth", f"192.168.{number}.{place}/24")
        self._in(host, "ip", "route", "add", "default", "via", f"192.168.{number}.1")
        return host

    def router(self, host: str) -> tuple[list[str], str, str]:
        """A home router's command prefix, private address and public address."""
        router, number, _ = self._homes[host]
        return self.command(router), f"192.168.{number}.1", f"11.0.{number}.2"

    @contextmanager
    def entered(self, host: str) -> Iterator[None]:
        """Moves this thread, and threads it starts, into a host's namespace for the block."""
        with open("/proc/thread-self/ns/net", "rb") as outside:
            with open(self._namespaces[host], "rb") as space:
                _enter(space.fileno())
            try:
                yield
            finally:
                _enter(outside.fileno())

    def describe(self, host: str) -> str:
        """Describes a host's place in the network, for people."""
        if host not in self._homes:
            return "a public host"
        router, number, place = self._homes[host]
        kind = " with symmetric NAT" if router in self._symmetric else ""
        return f"at home, behind the router 11.0.{number}.2{kind}" + (
            ", beside another one" if place > 2 else ""
        )

    def command(self, host: str, *command: str) -> list[str]:
        """Wraps a command so that it runs on a host."""
        return ["nsenter", f"--net={self._namespaces[host]}", *command]

    def is_home(self, host: str) -> bool:
        """Whether a host is behind a router."""
        return host in self._homes

    def slow_down(self, host: str, up_mbit: float, down_mbit: float) -> None:
        """Limits a home network's uplink and downlink."""
        router, number, _ = self._homes[host]
        self.limit(router, "out", up_mbit)
        self.limit("core", f"p{number}", down_mbit)

    def limit(self, space: str, device: str, mbit: float, *parent: str) -> None:
        """Limits a device's egress rate with a token bucket."""
        what = (*(parent or ("root",)), "tbf", "rate", f"{mbit}mbit", "burst", str(_BURST_BYTES))
        self._in(space, "tc", "qdisc", "replace", "dev", device, *what, "latency", f"{_QUEUE_MS}ms")

    def _in(self, host: str, *command: str, stdin: str = "") -> None:
        words = self.command(host, *command)
        subprocess.run(words, input=stdin, text=True, check=True, capture_output=True)

    def _namespace(self, host: str) -> str:
        # A namespace lasts as long as a process is in it, or has it open.
        with subprocess.Popen(
            ["unshare", "--net", "cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as inside:
            assert inside.stdin is not None
            assert inside.stdout is not None
            inside.stdin.write(b"\n")
            inside.stdin.flush()
            inside.stdout.readline()  # wait until the namespace exists
            space = os.open(f"/proc/{inside.pid}/ns/net", os.O_RDONLY)
            inside.stdin.close()
        self._stack.callback(os.close, space)
        self._namespaces[host] = f"/proc/{os.getpid()}/fd/{space}"
        self._in(host, "ip", "link", "set", "lo", "up")
        return host

    def _plug(self, host: str) -> int:
        """Attaches a host to the public bridge at the next free 11.0.N.2, and returns N."""
        self._count += 1
        self._link("core", f"p{self._count}", host, "out")
        self._in("core", "ip", "link", "set", f"p{self._count}", "master", "bridge0")
        self._address(host, "out", f"11.0.{self._count}.2/8")
        return self._count

    def _link(self, one: str, name: str, other: str, other_name: str) -> None:
        space = self._namespaces[other]
        self._in(one, "ip", "link", "add", name, "type", "veth", "peer", other_name, "netns", space)
        self._in(one, "ip", "link", "set", name, "up")
        self._in(other, "ip", "link", "set", other_name, "up")

    def _address(self, host: str, name: str, address: str) -> None:
        self._in(host, "ip", "address", "add", address, "dev", name)
