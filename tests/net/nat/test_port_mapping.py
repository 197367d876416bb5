"""Port mapping against a fake router. `tests/cluster/nat` uses a real one."""

from __future__ import annotations

import ipaddress
import socket
from typing import Any

import miniupnpc
import pytest
import trio

from p2pnet.errors import MalformedError, UnreachableError
from p2pnet.net.nat import port_requests as requests
from p2pnet.net.nat.pcp import PcpClient, find_router
from p2pnet.net.nat.port_mapping import MAPPING_LEASE_S, Mapped, Router
from p2pnet.platforms.routes import Route

pytestmark = pytest.mark.runs_on("trio")

HERE = "192.168.1.7"
ADDRS = (f"/ip4/{HERE}/tcp/4001",)
NONCE = bytes(range(12))
# miniupnpd's replies to `ask_pcp(HERE, 4001, 4001, MAPPING_LEASE_S, NONCE)` and to NAT-PMP.
PCP = bytes.fromhex(
    "02810000 00000e10 00000005 000000000000000000000000"
    "000102030405060708090a0b 06000000 0fa1 0fa2 00000000000000000000ffff0b000909"
)
PMP_ADDRESS = bytes.fromhex("00800000 00000005 0b000909")
PMP = bytes.fromhex("00820000 00000005 0fa1 0fa2 00000e10")


def upnp_alone(addrs: tuple[str, ...] = ADDRS) -> Router:
    return Router(lambda: addrs, PcpClient(lambda: ""))


class Upnp:
    """A fake UPnP router on which other machines already have mappings."""

    lanaddr = HERE
    host = "11.0.9.9"
    taken: frozenset[int] = frozenset()
    only_permanent = False
    mapped: dict[int, tuple[int, int]]

    def __init__(self, **options: object) -> None:
        pass

    def discover(self) -> int:
        return 1

    def selectigd(self) -> str:
        return "http://192.168.1.1/"

    def externalipaddress(self) -> str:
        return self.host

    def addportmapping(
        self, outside: int, kind: str, host: str, port: int, name: str, remote: str, lease_s: int
    ) -> None:
        assert (kind, host) == ("TCP", HERE)
        if outside in self.taken:
            raise Exception("ConflictInMappingEntry")
        if lease_s and self.only_permanent:
            raise Exception("OnlyPermanentLeasesSupported")
        self.mapped[outside] = port, lease_s

    def deleteportmapping(self, outside: int, kind: str) -> None:
        del self.mapped[outside]


@pytest.fixture
def upnp(monkeypatch: pytest.MonkeyPatch) -> Any:
    played = type("Played", (Upnp,), {"mapped": {}})
    monkeypatch.setattr(miniupnpc, "UPnP", played)
    return played


async def test_taken_ports_are_skipped_and_all_mappings_are_released(upnp: Any) -> None:
    upnp.taken = frozenset({4001})
    router = upnp_alone()
    assert await router.map([4001, 4002]) == Mapped("11.0.9.9", (4002, 4003))
    assert upnp.mapped == {4002: (4001, MAPPING_LEASE_S), 4003: (4002, MAPPING_LEASE_S)}
    assert await router.map([4001, 4002]) == Mapped("11.0.9.9", (4002, 4003)), "it is renewed"
    await router.close()
    assert upnp.mapped == {}


async def test_router_that_supports_only_permanent_leases(upnp: Any) -> None:
    upnp.only_permanent = True
    await upnp_alone().map([4001])
    assert upnp.mapped == {4001: (4001, 0)}


async def test_reasons_why_mapping_fails(upnp: Any) -> None:
    with pytest.raises(UnreachableError, match="not behind a router"):
        await upnp_alone(("/ip4/127.0.0.1/tcp/4001",)).map([4001])
    upnp.taken = frozenset(range(5000))
    with pytest.raises(UnreachableError, match="Conflict"):
        await upnp_alone().map([4001])
    upnp.host = "100.64.0.9"
    with pytest.raises(UnreachableError, match="behind another one"):
        await upnp_alone().map([4001])


async def test_pcp_and_nat_pmp_replies_are_parsed() -> None:
    assert len(requests.ask_pcp(HERE, 4001, 4001, MAPPING_LEASE_S, NONCE)) == 60
    assert requests.read_pcp(PCP, 4001, NONCE) == requests.Port(4002, "11.0.9.9", MAPPING_LEASE_S)
    assert requests.read_pmp(PMP, 4001) == requests.Port(4002, lease_s=MAPPING_LEASE_S)
    assert requests.read_pmp_address(PMP_ADDRESS) == "11.0.9.9"
    assert requests.speaks_pmp_only(bytes.fromhex("00810001 00000005"))
    for nonce, port in ((bytes(12), 4001), (NONCE, 4003)):
        with pytest.raises(MalformedError, match="another request"):
            requests.read_pcp(PCP, port, nonce)
    with pytest.raises(UnreachableError, match="not allowed"):
        requests.read_pcp(PCP[:3] + b"\2" + PCP[4:], 4001, NONCE)
    with pytest.raises(UnreachableError, match="not allowed"):
        requests.read_pmp(PMP[:3] + b"\2" + PMP[4:], 4001)


def test_only_the_default_gateway_of_a_home_network_is_asked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def router(gateway: str) -> str:
        monkeypatch.setattr("p2pnet.net.nat.pcp.default_route", lambda _: Route("eth0", gateway))
        return find_router()

    assert router("192.168.1.1") == "192.168.1.1"
    for outside in ("", "11.0.0.1", "100.64.0.1", "169.254.169.254", "192.0.2.1", "127.0.0.1"):
        assert router(outside) == ""


async def test_restarted_node_keeps_its_mappings() -> None:
    """A router refuses a request for them with another nonce (RFC 6887, section 11.3)."""
    here = "127.0.53.51"  # an address that no other test uses
    owners: dict[bytes, bytes] = {}

    async def router(udp: trio.socket.SocketType) -> None:
        while True:
            asked, sender = await udp.recvfrom(requests.PCP_BYTES_MAX)
            nonce, port = asked[24:36], asked[40:42]
            refusal = 2 * (owners.setdefault(port, nonce) != nonce)
            answer = bytes([2, 129, 0, refusal]) + (600).to_bytes(4, "big") + bytes(16)
            address = ipaddress.IPv6Address("::ffff:11.0.9.9").packed
            await udp.sendto(answer + asked[24:40] + port + port + address, sender)

    async with trio.open_nursery() as nursery:
        with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
            await udp.bind((here, requests.PORT))
            nursery.start_soon(router, udp)
            for _ in range(2):  # the second run is the node after it was killed
                node = Router(lambda: ADDRS, PcpClient(lambda: here, secret=b"node"))
                mapped = await node.map([4001, 4002])
                assert (mapped, mapped.lease_s) == (Mapped("11.0.9.9", (4001, 4002)), 600)
            with pytest.raises(UnreachableError, match="not allowed"):
                await PcpClient(lambda: here, secret=b"other").map([4001], MAPPING_LEASE_S)
            nursery.cancel_scope.cancel()
