"""The findings and advice of `p2pnet doctor`."""

from __future__ import annotations

from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest
import trio

from p2pnet.base.keys import KeyPair
from p2pnet.inspection import doctor
from p2pnet.inspection.doctor import Finding, of_bootstrap, of_machine, of_reach, of_swarm
from p2pnet.net.libp2p import open_network
from p2pnet.net.multiaddr import named, parse
from p2pnet.platforms import system
from p2pnet.platforms.routes import Route
from p2pnet.v1.control_pb2 import CheckReachReply

NOBODY = "/ip4/127.0.0.1/tcp/1/p2p/12D3KooWJ4aVKaXFY7TscaN2jrx1utZbpKQupvuhfxSYfqf53v1n"


def member(peer_id: str, reach: str, *relays: str) -> dict[str, Any]:
    capabilities = {"reach": reach, "relays": relays}
    return {"peer_id": peer_id, "state": "alive", "capabilities": capabilities}


def advised(found: list[Finding]) -> dict[str, bool]:
    return {finding.check: finding.fatal for finding in found if finding.advice}


def test_healthy_machine_gets_no_advice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "machine_ips", lambda: [ip_address("192.0.2.7")])
    assert advised(of_machine(tmp_path / "not" / "yet")) == {}


def test_what_the_system_does_not_tell_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "machine_ips", lambda: [ip_address("192.0.2.7")])
    for route, is_linux, checks in (
        (Route("eth0"), True, []),
        (Route(), False, ["route", "metered"]),
    ):
        monkeypatch.setattr(doctor, "default_route", lambda _, route=route: route)
        monkeypatch.setattr(system, "IS_LINUX", is_linux)
        assert [finding.check for finding in doctor._undetected()] == checks


def test_fatal_machine_problems_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "wall_ms", lambda: 0)
    monkeypatch.setattr(doctor, "DISK_BYTES_MIN", 1 << 60)
    assert advised(of_machine(tmp_path)) == {"clock": True, "disk": False}


@pytest.mark.parametrize(
    ("ips", "message", "advice"),
    [
        ([], "no address", "connect it to a network"),
        (["fd00::7"], "IPv6 only", ""),
        (["192.0.2.7", "fd00::7"], "IPv4 and IPv6", ""),
    ],
)
def test_ip_versions_are_reported(
    ips: list[str], message: str, advice: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "machine_ips", lambda: list(map(ip_address, ips)))
    (found,) = (finding for finding in of_machine(tmp_path) if finding.check == "network")
    assert message in found.detail
    assert advice in found.advice


@pytest.mark.parametrize(
    ("name", "release", "message", "advice"),
    [
        ("Linux", "6.1.0-18-amd64", "Linux", ""),
        ("Linux", "5.15.153.1-microsoft-standard-WSL2", "WSL", ""),
        ("Darwin", "24.1.0", "Darwin", "tell us what fails"),
        ("Windows", "11", "Windows", ""),
    ],
)
def test_systems(name: str, release: str, message: str, advice: str) -> None:
    found = doctor._system(name, release)
    assert message in found.detail
    assert advice in found.advice
    assert bool(advice) == bool(found.advice)


def test_peer_with_another_ip_version_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "machine_ips", lambda: [ip_address("fd00::7")])
    assert "this machine has no IPv4" in doctor._advice_for(parse("/ip4/192.0.2.9/tcp/4001"))
    assert "firewalls" in doctor._advice_for(parse("/ip6/fd00::9/tcp/4001"))


@pytest.mark.parametrize("name", ["Darwin", "Linux"])
def test_the_local_network_permission_is_explained_on_macos(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(doctor.system, "NAME", name)
    monkeypatch.setattr(doctor, "machine_ips", lambda: [ip_address("192.168.1.7")])
    [alone] = of_swarm("me", [member("me", "")])
    for advice in (alone.advice, doctor._advice_for(parse("/ip4/192.168.1.9/tcp/4001"))):
        assert ("Local Network" in advice) == (name == "Darwin")
    assert "Local Network" not in doctor._advice_for(parse("/dns4/example.org/tcp/4001"))


def test_bootstrap_peers_are_probed(tmp_path: Path) -> None:
    found = of_bootstrap([NOBODY])
    assert [(finding.check, finding.fatal) for finding in found] == [
        ("bootstrap", False),
        ("bootstrap", True),
    ]
    assert "/ip4/127.0.0.1/tcp/1: Connection refused" in found[0].detail


@pytest.mark.parametrize(
    ("mine", "message", "fatal"),
    [
        (member("me", "direct"), "directly", False),
        (member("me", "relayed", "relay"), "through relay", False),
        (member("me", "relayed"), "cannot dial", True),
        (member("me", ""), "not known yet", False),
    ],
)
def test_reachability_is_reported(mine: dict[str, Any], message: str, fatal: bool) -> None:
    found = {
        finding.check: finding for finding in of_swarm("me", [mine, member("other", "direct")])
    }
    assert message in found["reach"].detail
    assert found["reach"].fatal == fatal


def test_members_without_a_relay_do_not_count_as_relayed() -> None:
    members = [member("me", ""), member("a", "relayed"), member("b", "relayed", "me")]
    found = {finding.check: finding for finding in of_swarm("me", members, announces=True)}
    assert found["others"].detail == "1 relayed, 1 unreachable (no relay)"
    assert found["others"].advice
    assert "--announce" in found["reach"].detail


@pytest.mark.parametrize("public", [True, False])
def test_failed_test_connections_get_advice(public: bool) -> None:
    checked = CheckReachReply(public=public)
    checked.ports.add(port=4001, tried=3, reached=2)
    checked.ports.add(port=4002, tried=3, reached=1)
    checked.relays.add(peer_id="relay", works=False)
    checked.relayed.add(peer_id="home", works=False)
    found = {finding.check: finding.detail for finding in of_reach(checked) if finding.advice}
    assert found.keys() - {"firewall"} == {"relay", "relaying"}
    assert ("port 4002" in found.get("firewall", "")) == public, "behind NAT that is normal"


def test_a_lost_bootstrap_peer_does_not_stop_a_node_that_has_joined() -> None:
    assert advised(of_bootstrap([NOBODY], ["me", "other"])) == {"bootstrap": False}


@pytest.mark.runs_on("trio")
async def test_closed_swarm_member_that_refuses_the_probe_is_fine() -> None:
    keypair = KeyPair.from_seed(bytes(32))
    listen = ["/ip4/127.0.0.1/tcp/0"]
    async with open_network(keypair, listen=listen, admits=lambda peer_id: False) as closed:
        addrs = named(closed.addrs(), keypair.peer_id)
        (found,) = await trio.to_thread.run_sync(of_bootstrap, addrs, ["me", keypair.peer_id])
    assert "is a member" in found.detail
    assert not found.advice
