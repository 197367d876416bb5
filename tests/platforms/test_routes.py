"""The default route is read from the routing tables of macOS, Windows and this system."""

from __future__ import annotations

import socket
import struct

import psutil
import pytest

from p2pnet.platforms import route_tables, routes

NETSTAT = """Routing tables

Internet:
Destination        Gateway            Flags               Netif Expire
default            link#17            UCSIg           bridge100      !
default            192.168.1.1        UGScg                 en0
default            10.0.0.1           UGScIg                en7
127                127.0.0.1          UCS                   lo0
192.168.1.1        0:11:22:33:44:55   UHLWIir               en0   1187
"""


def test_macos() -> None:
    assert route_tables.of_netstat(NETSTAT) == ("en0", "192.168.1.1")
    assert route_tables.of_netstat(f"0/1  10.8.0.1  UGScg  utun4\n{NETSTAT}") == ("en0", "10.8.0.1")
    assert route_tables.of_netstat("default  fe80::1%en0  UGcg  en0") == ("en0", "")
    assert route_tables.of_netstat("") == ("", "")


def test_windows() -> None:
    def row(to: str, mask: str, hop: str, index: int, kind: int, metric: int) -> bytes:
        to_, mask_, hop_ = map(socket.inet_aton, (to, mask, hop))
        rest = struct.pack("<10I", index, kind, 3, 99, 0, metric, *[0xFFFFFFFF] * 4)
        return to_ + mask_ + bytes(4) + hop_ + rest

    def read(*rows: bytes) -> routes.Route:
        table = struct.pack("<I", len(rows)) + b"".join(rows) + bytes(60)  # a buffer may be longer
        return route_tables.of_forward_table(
            table, {7: "Wi-Fi", 8: "Ethernet", 9: "VPN"}.__getitem__
        )

    wifi = row("0.0.0.0", "0.0.0.0", "10.0.0.1", 7, 4, 50)
    cable = row("0.0.0.0", "0.0.0.0", "192.168.1.1", 8, 4, 25)
    subnet = row("10.1.0.0", "255.255.0.0", "10.0.0.9", 7, 4, 1)
    assert read(wifi, cable, subnet) == ("Ethernet", "192.168.1.1")
    assert read(wifi, row("0.0.0.0", "0.0.0.0", "10.8.0.2", 9, 3, 0)) == ("VPN", "10.0.0.1")
    assert read(subnet) == route_tables.of_forward_table(b"", str) == ("", "")


def test_this_systems_default_route_is_on_one_of_its_interfaces() -> None:
    route = routes.default_route(4)
    if route == ("", ""):
        pytest.skip("this machine has no default route")
    assert route.interface in psutil.net_if_addrs()
