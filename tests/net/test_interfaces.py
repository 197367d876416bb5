"""Which of a machine's addresses are announced, and in which order."""

from __future__ import annotations

import socket
from types import SimpleNamespace
from typing import Any

import pytest

from p2pnet.net.interfaces import (
    in_our_networks,
    is_our_host,
    reachable_addrs,
    wildcard_addrs,
)
from p2pnet.platforms import routes

LAST = "ffffffff"
ROUTES = """Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0
wlp2s0\t00000000\t0101A8C0\t0003\t0\t0\t600\t00000000\t0\t0\t0
enp3s0\t00000000\t0101A8C0\t0003\t0\t0\t100\t00000000\t0\t0\t0
enp3s0\t0001A8C0\t00000000\t0001\t0\t0\t100\t00FFFFFF\t0\t0\t0
"""
NOWHERE = "0" * 32
ALL = f"{NOWHERE} 00 {NOWHERE} 00"
ROUTES_6 = f"""{ALL} {NOWHERE} {LAST} 00000001 00000000 00200200       lo
fd000000000000000000000000000000 40 {NOWHERE} 00 {NOWHERE} 00000100 00000001 00000000 00000001 wg0
{ALL} fe800000000000000000000000000001 00000064 00000001 00000000 00000003 enp3s0
"""
FLAGS = """fe8000000000000000fc00fffe000001 02 40 20 80   enp3s0
20010db8000000000000000000000007 02 40 00 00   enp3s0
20010db80000000000000000000000aa 02 40 00 01   enp3s0
20010db80000000000000000000000bb 02 40 00 21   enp3s0
"""


def interface(*ips: str) -> list[Any]:
    families = [socket.AF_INET6 if ":" in ip else socket.AF_INET for ip in ips]
    return [SimpleNamespace(family=f, address=ip) for f, ip in zip(families, ips, strict=True)]


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[Any]]:
    """The interfaces of a machine whose default route, if any, is that of `ROUTES`."""
    machine = {"lo": interface("127.0.0.1", "::1")}
    monkeypatch.setattr("psutil.net_if_addrs", lambda: machine)
    texts = {"route": ROUTES, "ipv6_route": ROUTES_6, "if_inet6": FLAGS}
    monkeypatch.setattr(routes, "read_kernel", lambda path: texts[path.name])
    return machine


def test_a_wildcard_becomes_the_machines_addresses(machine: dict[str, list[Any]]) -> None:
    both = [("0.0.0.0", 7), ("::", 7)]
    assert reachable_addrs(both) == ("/ip4/127.0.0.1/tcp/7",)
    assert reachable_addrs([("::", 7)]) == ("/ip6/::1/tcp/7",)
    machine["eth0"] = interface("2001:db8::9", "fe80::9%eth0")
    assert reachable_addrs(both) == ("/ip6/2001:db8::9/tcp/7",), "no loopback beside it"
    machine["eth0"] += interface("192.0.2.9")
    assert reachable_addrs([("0.0.0.0", 7)]) == ("/ip4/192.0.2.9/tcp/7",)
    given = reachable_addrs([("127.0.0.1", 7), ("0.0.0.0", 8), ("127.0.0.1", 7)])
    assert given == ("/ip4/127.0.0.1/tcp/7", "/ip4/192.0.2.9/tcp/8")


def test_default_routes_come_first_and_container_bridges_are_omitted(
    machine: dict[str, list[Any]],
) -> None:
    for number in range(8):
        machine[f"br-{number:012x}"] = interface(f"172.{18 + number}.0.1")
    machine["docker0"] = interface("172.17.0.1", "fd00:d0c::1")
    machine["virbr0"] = interface("192.168.122.1")
    machine["vEthernet (WSL (Hyper-V firewall))"] = interface("172.30.0.1")
    machine["br0"] = interface("10.0.0.7")  # a machine whose own address is on a bridge
    passing = ("2001:db8::aa", "2001:db8::bb")
    machine["enp3s0"] = interface("192.168.1.23", "2001:db8::7", *passing, "fe80::1%enp3s0")
    machine["wg0"] = interface("10.8.0.2")
    assert reachable_addrs([("0.0.0.0", 1), ("::", 1)]) == (
        "/ip4/192.168.1.23/tcp/1",
        "/ip6/2001:db8::7/tcp/1",
        "/ip4/10.0.0.7/tcp/1",
        "/ip4/10.8.0.2/tcp/1",
    )
    assert is_our_host("172.17.0.1")
    assert is_our_host("2001:db8::aa")


def test_default_route_is_read_from_proc() -> None:
    assert routes.of_proc(4, ROUTES) == ("enp3s0", "192.168.1.1"), "that of the lowest metric"
    assert routes.of_proc(6, ROUTES_6) == ("enp3s0", ""), "not the one that rejects all"
    assert routes.of_proc(4, "") == routes.of_proc(6, "") == ("", "")
    vpn = "tun0 00000000 0100080A 0003 0 0 0 00000080 0 0 0"
    assert routes.of_proc(4, ROUTES + vpn) == ("enp3s0", "10.8.0.1")
    assert routes.of_proc(4, "eth0 0001A8C0 0901A8C0 0003 0 0 0 00FFFFFF 0 0 0") == ("", "")


@pytest.mark.parametrize("mask", [None, "255.255.255.0"])
def test_ipv6_subnets_as_psutil_reports_them_on_windows(
    machine: dict[str, list[Any]], mask: str | None
) -> None:
    machine["lo"] = [SimpleNamespace(family=socket.AF_INET6, address="2001:db8::7", netmask=mask)]
    assert in_our_networks("2001:db8::1234:5678")
    assert not in_our_networks("2001:db8:1::8")


def test_a_kernel_without_ipv6(monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(wildcard_addrs()) == 2

    def refuse(family: int) -> None:
        raise OSError("Address family not supported by protocol")

    monkeypatch.setattr("socket.socket", refuse)
    assert wildcard_addrs() == ("/ip4/0.0.0.0/tcp/0",)
