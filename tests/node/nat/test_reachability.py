"""Reachability tests: which members a node asks, and how it acts on their answers."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.lowlevel

from p2pnet.errors import UnreachableError
from p2pnet.net.nat.port_mapping import Mapped
from p2pnet.net.nat.relay import RELAY, RELAYED_PROTOCOL, RelayClient
from p2pnet.net.nat.relay_selection import ASK_RELAY_S
from p2pnet.net.network import ConnectionChange
from p2pnet.node.nat import dial_back
from p2pnet.node.nat.dial_back import REACH_PROTOCOL
from p2pnet.node.nat.reachability import BY_RELAY, DIRECT, RECHECK_REACH_S, Reachability
from p2pnet.v1 import reach_pb2

pytestmark = pytest.mark.runs_on("trio")

PORTS = [("127.0.0.1", 4001), ("127.0.0.1", 4002)]
MAPPED = Mapped("11.0.9.9", (5001, 5002))
# The addresses at which this node sees its members.
SEEN = {
    "far": "/ip4/11.0.1.2/tcp/4001",
    "farther": "/ip4/11.0.2.2/tcp/4001",
    "beside": "/ip4/192.168.1.3/tcp/4001",
    "through a relay": "/ip4/127.0.0.1/tcp/50000",
}


class Members:
    """A fake `Network` and membership. Remote members reach only `open_ports`."""

    def __init__(self, *open_ports: int) -> None:
        self.open_ports = open_ports
        self.firewalls: tuple[str, ...] = ()
        self.tunnels = False  # whether they pass the firewalls
        self.relayed: dict[str, str] = {}  # members that this node reaches at a relay's address
        self.asked: set[tuple[str, str]] = set()
        self.gone: set[str] = set()
        self.disconnected: set[str] = set()

    async def can_meet(self) -> bool:
        return True

    peer_id = "home"

    async def leads_here(self, host: str, port: int, behind: str) -> bool:
        assert (port, behind) in ((6001, ""), (6003, "home"))
        return self.tunnels if behind else host not in self.firewalls

    def addrs(self) -> tuple[str, ...]:
        return ("/ip4/192.168.1.2/tcp/4001",)

    def connected(self) -> tuple[str, ...]:
        return tuple(peer for peer in SEEN if peer not in self.disconnected)

    def seen_at(self, peer_id: str) -> str:
        return SEEN[peer_id]

    def members(self) -> list[Any]:
        return [
            SimpleNamespace(
                peer_id=seen,
                state=SimpleNamespace(live=True),
                member_record=self.member_record(seen),
            )
            for seen in SEEN
        ]

    def member_record(self, peer_id: str) -> Any:
        relays = ("far",) if peer_id in self.relayed else ()
        addrs = (self.relayed.get(peer_id, SEEN[peer_id]),)
        return SimpleNamespace(addrs=addrs, capabilities=SimpleNamespace(relays=relays))

    def watch(self, callback: Callable[[ConnectionChange], None]) -> None:
        self.notify = callback

    def serve(self, protocol: str, handler: object) -> None:
        assert protocol == RELAYED_PROTOCOL

    async def request(
        self, peer_id: str, protocol: str, message: bytes, *, timeout_s: float
    ) -> bytes:
        self.asked.add((protocol, peer_id))
        if protocol == REACH_PROTOCOL:
            ports = reach_pb2.ReachRequest.FromString(message).ports
            reached = [port for port in ports if port in self.open_ports or peer_id == "beside"]
            return reach_pb2.ReachReply(reached=reached).SerializeToString()
        assert protocol == RELAY
        if peer_id in self.gone:
            raise UnreachableError("it is gone")
        if peer_id == "beside":
            return reach_pb2.RelayReply(refusal="it cannot be dialled itself").SerializeToString()
        reply = reach_pb2.RelayReply(ports=[6001, 6002], pickup_port=6003)
        return reply.SerializeToString()


class Router:
    """A fake router that maps ports, or refuses to."""

    def __init__(self, mapped: Mapped | None) -> None:
        self.mapped, self.closed = mapped, False
        self.asked_at: list[float] = []

    async def map(self, ports: Sequence[int]) -> Mapped:
        self.asked_at.append(trio.current_time())
        assert ports == [port for _, port in PORTS]
        if self.mapped is None:
            raise UnreachableError("it refuses")
        return self.mapped

    async def close(self) -> None:
        self.closed = True


async def settled(members: Members, router: Router, how: str, relays: int) -> Reachability:
    """Runs a node until it has determined its reachability."""
    async with trio.open_nursery() as nursery:
        reported = trio.Event()

        def notify(text: str, relays_now: Sequence[str]) -> None:
            if found.how == how and len(relays_now) == relays:
                reported.set()

        network: Any = members
        found = Reachability(
            network, network, RelayClient(network, nursery, PORTS), router,  # type: ignore[arg-type]
            rng=random.Random(1), changed=lambda: None, notify=notify,
            can_meet=members.can_meet, leads_here=members.leads_here,
        )  # fmt: skip
        nursery.start_soon(found.run)
        with trio.fail_after(5):
            await reported.wait()
            while found._router_due_in_s <= 0:
                await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()
    return found


@pytest.fixture(autouse=True)
def at_home(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dial_back, "in_our_networks", lambda host: host.startswith("192.168.1."))


async def test_only_members_outside_the_local_network_test_and_relay() -> None:
    members = Members()
    found = await settled(members, Router(None), BY_RELAY, 2)
    assert {peer for what, peer in members.asked if what == REACH_PROTOCOL} == {"far", "farther"}
    assert {route.relay for route in found.routes} == {"far", "farther"}
    assert found.allows_hole_punching
    assert set(found.addrs()) == {"/ip4/11.0.1.2/tcp/6001", "/ip4/11.0.2.2/tcp/6001"}


async def test_a_working_port_mapping_replaces_relays() -> None:
    found = await settled(Members(*MAPPED.ports), Router(MAPPED), DIRECT, 0)
    assert found.targets() == ("11.0.9.9:5002",)
    assert not found.can_relay, "others cannot dial further ports"


@pytest.mark.runs_on("virtual trio", limit_s=7200)
@pytest.mark.parametrize(
    ("lease_s", "again_s"), [(120, 60), (3600, 1200), (1 << 31, 1200), (0, 10)]
)
async def test_a_port_mapping_is_renewed_before_its_lease_ends(lease_s: int, again_s: int) -> None:
    router = Router(replace(MAPPED, lease_s=lease_s))
    members = Members(*MAPPED.ports)
    async with trio.open_nursery() as nursery:
        network: Any = members
        found = Reachability(
            network, network, RelayClient(network, nursery, PORTS), router,  # type: ignore[arg-type]
            rng=random.Random(1), changed=lambda: None, notify=lambda text, relays: None,
            can_meet=members.can_meet, leads_here=members.leads_here,
        )  # fmt: skip
        nursery.start_soon(found.run)
        await trio.sleep(3 * again_s + 30)
        nursery.cancel_scope.cancel()
    waits = [round(later - at) for at, later in pairwise(router.asked_at)]
    assert waits[:3] == [again_s] * 3


async def test_a_port_mapping_that_does_not_work_is_not_used() -> None:
    router = Router(MAPPED)
    found = await settled(Members(), router, BY_RELAY, 2)
    assert router.closed
    assert len(found.routes) == 2


async def test_relays_behind_a_firewall_are_not_used() -> None:
    members = Members()
    members.firewalls = ("11.0.1.2",)
    found = await settled(members, Router(None), BY_RELAY, 1)
    assert [route.relay for route in found.routes] == ["farther"]


@pytest.mark.runs_on("virtual trio", limit_s=7200)
async def test_a_relay_that_was_busy_is_soon_tested_again() -> None:
    members = Members()
    members.firewalls = ("11.0.1.2", "11.0.2.2")
    async with trio.open_nursery() as nursery:
        network: Any = members
        found = Reachability(
            network, network, RelayClient(network, nursery, PORTS), None,
            rng=random.Random(1), changed=lambda: None, notify=lambda text, relays: None,
            can_meet=members.can_meet, leads_here=members.leads_here,
        )  # fmt: skip
        nursery.start_soon(found.run)
        await trio.sleep(10)
        assert not found.routes
        members.firewalls = ()
        await trio.sleep(10)
        assert found.routes
        nursery.cancel_scope.cancel()


async def test_members_that_are_reached_through_a_relay_do_not_dial_back() -> None:
    """They would see this node at their own loopback address."""
    members = Members()
    members.relayed = {"farther": SEEN["farther"]}
    await settled(members, Router(None), BY_RELAY, 1)
    assert {peer for what, peer in members.asked if what == REACH_PROTOCOL} == {"far"}


@pytest.mark.runs_on("virtual trio", limit_s=7200)
async def test_tunnels_pass_firewalls() -> None:
    members = Members()
    members.firewalls, members.tunnels = ("11.0.1.2", "11.0.2.2"), True
    async with trio.open_nursery() as nursery:
        network: Any = members
        found = Reachability(
            network, network, RelayClient(network, nursery, PORTS), None,
            rng=random.Random(1), changed=lambda: None, notify=lambda text, relays: None,
            can_meet=members.can_meet, leads_here=members.leads_here,
        )  # fmt: skip
        nursery.start_soon(found.run)
        await trio.sleep(100)
        assert sorted(found.addrs()) == [
            "/ip4/11.0.1.2/tcp/6003/p2p/far",
            "/ip4/11.0.2.2/tcp/6003/p2p/farther",
        ]
        assert sorted(found.targets()) == ["relay:11.0.1.2:6003", "relay:11.0.2.2:6003"]
        nursery.cancel_scope.cancel()


@pytest.mark.runs_on("virtual trio", limit_s=7200)
async def test_the_user_is_told_once_that_nobody_relays() -> None:
    members = Members()
    members.gone = {"far", "farther"}
    reported: list[str] = []
    async with trio.open_nursery() as nursery:
        network: Any = members
        found = Reachability(
            network, network, RelayClient(network, nursery, PORTS), None,
            rng=random.Random(1), changed=lambda: None, notify=lambda text,
            _: reported.append(text),
            can_meet=members.can_meet, leads_here=members.leads_here,
        )  # fmt: skip
        nursery.start_soon(found.run)
        await trio.sleep(60)
        nursery.cancel_scope.cancel()
    (text,) = reported
    assert "no member relays for it yet" in text


async def test_a_lost_relay_is_replaced_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SEEN, "third", "/ip4/11.0.3.2/tcp/4001")
    members = Members()
    send, reported = trio.open_memory_channel[set[str]](9)
    async with trio.open_nursery() as nursery:
        network: Any = members
        found = Reachability(
            network, network, RelayClient(network, nursery, PORTS), None,  # type: ignore[arg-type]
            rng=random.Random(1), changed=lambda: None,
            notify=lambda text, relays: send.send_nowait(set(relays)),
            can_meet=members.can_meet, leads_here=members.leads_here,
        )  # fmt: skip
        nursery.start_soon(found.run)
        with trio.fail_after(5):
            before = await reported.receive()
            first = min(before)
            members.gone.add(first)
            members.notify(ConnectionChange(first, connected=False, addr=SEEN[first]))
            assert await reported.receive() == {"far", "farther", "third"} - {first}
        nursery.cancel_scope.cancel()


@pytest.mark.runs_on("virtual trio", limit_s=7200)
async def test_an_outsiders_verdict_outranks_a_neighbours() -> None:
    members, outsiders = Members(), {"far", "farther"}
    async with trio.open_nursery() as nursery:
        network: Any = members
        found = Reachability(
            network, network, RelayClient(network, nursery, PORTS), None,
            rng=random.Random(1), changed=lambda: None, notify=lambda text, relays: None,
            can_meet=members.can_meet, leads_here=members.leads_here,
        )  # fmt: skip
        nursery.start_soon(found.run)

        async def verdict(*, offline: set[str], after_s: float) -> str:
            members.gone = members.disconnected = offline
            await trio.sleep(after_s)
            return found.how

        assert await verdict(offline=outsiders, after_s=1) == DIRECT
        assert await verdict(offline=set(), after_s=ASK_RELAY_S) == BY_RELAY
        assert await verdict(offline=outsiders, after_s=2 * RECHECK_REACH_S) == BY_RELAY
        found.addrs_changed()  # the machine has moved to another network
        assert await verdict(offline=outsiders, after_s=1) == DIRECT
        nursery.cancel_scope.cancel()


@pytest.mark.runs_on("virtual trio", limit_s=7200)
@pytest.mark.parametrize("has_neighbour", [False, True])
@pytest.mark.parametrize("works", [False, True])
async def test_a_founder_maps_ports_before_any_outsider_can_test_them(
    has_neighbour: bool, works: bool
) -> None:
    members, router = Members(*MAPPED.ports if works else ()), Router(MAPPED)
    members.disconnected = set(SEEN) - ({"beside"} if has_neighbour else set())
    has_founded = False
    async with trio.open_nursery() as nursery:
        network: Any = members
        found = Reachability(
            network, network, RelayClient(network, nursery, PORTS), router,  # type: ignore[arg-type]
            rng=random.Random(1), changed=lambda: None, notify=lambda text, relays: None,
            can_meet=members.can_meet, leads_here=members.leads_here,
            admits_newcomers=lambda: has_founded,
        )  # fmt: skip
        nursery.start_soon(found.run)
        await trio.sleep(100.5)
        assert not router.asked_at, "a private swarm leaves the router closed"
        has_founded = True
        await found.await_port_mapping()
        assert found.addrs() == ("/ip4/11.0.9.9/tcp/5001",)
        assert found.can_relay
        await trio.sleep(2 * RECHECK_REACH_S)
        assert found.is_mapped
        members.disconnected = set()
        await trio.sleep(ASK_RELAY_S + 1)
        assert (found.how, found.is_mapped) == (DIRECT if works else BY_RELAY, works)
        nursery.cancel_scope.cancel()


async def test_ports_are_mapped_although_nobody_relays() -> None:
    members = Members(*MAPPED.ports)
    members.gone = {"far", "farther"}
    assert (await settled(members, Router(MAPPED), DIRECT, 0)).is_mapped
