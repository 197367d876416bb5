"""Real nodes behind firewalls, NAT and a link that drops large packets, in network namespaces."""

from __future__ import annotations

import json
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest
from digits import DIGITS
from homes import Homes
from swarm import START_S, until

from p2pnet.demo.virtual_internet import missing_requirement

pytestmark = [
    pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement()),
    pytest.mark.more,
]

FIXED_PORTS = ("--listen", "/ip4/0.0.0.0/tcp/4001", "--grpc-port", "4002")
FIREWALL = """
flush ruleset
table inet filter {
  chain input { type filter hook input priority 0; policy drop;
    iifname "lo" accept; ct state established,related accept; tcp dport { PORTS } accept; }
}
"""
BLACK_HOLE = """
table ip small {
  chain forward { type filter hook forward priority -10; meta length > 1280 drop; }
}
"""


def inside(prefix: list[str], *command: str, stdin: str = "") -> None:
    subprocess.run([*prefix, *command], input=stdin, text=True, check=True)


def allow_only(homes: Homes, host: str, ports: str) -> None:
    inside(homes.internet.command(host), "nft", "-f", "-", stdin=FIREWALL.replace("PORTS", ports))


def doctor(homes: Homes, host: str) -> dict[str, dict[str, Any]]:
    """The first finding of each check."""
    return {row["check"]: row for row in reversed(homes.cli(host, "doctor").json)}


def relayed_through(homes: Homes, server: str) -> int:
    """How many live members name the server as their relay."""
    return sum(
        row["state"] == "alive" and row["capabilities"]["relays"] == [homes.peer_ids[server]]
        for row in homes.cli(server, "members").json
    )


def test_relay_needs_only_two_ports_also_after_full_shutdown(homes: Homes, tmp_path: Path) -> None:
    internet = homes.internet
    server = internet.public()
    # Their NATs allow no hole punching, so all their traffic goes through the relay.
    one, other = internet.home(symmetric=True), internet.home(symmetric=True)
    allow_only(homes, server, "4001, 4002")
    ready = homes.join(server, *FIXED_PORTS, "--memory", "0")
    (address,) = ready["addrs"]
    homes.join(one, ready["link"], "--no-port-mapping", "--dedicated")
    pasted = f"p2pnet join {homes.processes[one].next_event('relayed')['link']}"
    homes.join(other, "--bootstrap", pasted, "--no-port-mapping", "--memory", "0")
    until(lambda: relayed_through(homes, server) == 2, START_S, "both are relayed")
    spec = tmp_path / "digits.json"
    spec.write_text(json.dumps(DIGITS))
    assert homes.cli(other, "submit", str(spec)).rc == 0
    hosts = {row["peer_id"] for row in homes.cli(other, "whereis", "digits").json}
    assert hosts == {homes.peer_ids[one]}
    assert homes.cli(other, "evaluate", "digits", "--data", "digits:test").rc == 0

    found = doctor(homes, server)
    assert found["relaying"]["detail"] == "for 2 members; a test connection reached each"
    assert found["firewall"]["detail"] == "members can dial TCP ports 4001 and 4002"
    found = doctor(homes, one)
    assert found["relay"]["ok"]
    assert "answers at /ip4/11.0.1.2/tcp/4001" in found["bootstrap"]["detail"]

    for host in (server, one, other):
        homes.processes[host].signal(signal.SIGTERM)
        assert homes.processes[host].popen.wait(START_S) == 0
        homes.processes[host].end()
    homes.join(one, "--forget", "bootstrap")  # it knows only former members
    assert homes.join(other)["remembered"]["bootstrap"] == [address]
    assert homes.join(server)["addrs"] == [address]
    until(lambda: relayed_through(homes, server) == 2, 2 * START_S, "the swarm is back")

    allow_only(homes, server, "4001")
    firewall = doctor(homes, server)["firewall"]
    assert firewall["detail"] == "members cannot dial TCP port 4002 of this machine"
    assert not firewall["ok"]


def test_mtu_black_hole_is_diagnosed_with_a_working_fix(homes: Homes) -> None:
    internet = homes.internet
    server, home = internet.public(), internet.home()
    router = internet.router(home)[0]
    for device in ("in2", "in", "out"):  # otherwise segments cross the router merged
        inside(router, "ip", "link", "set", device, "gso_max_segs", "1")
    inside(internet.command(home), "ip", "link", "set", "eth", "gso_max_segs", "1")
    inside(internet.command(server), "ip", "link", "set", "out", "gso_max_segs", "1")
    inside(router, "nft", "-f", "-", stdin=BLACK_HOLE)
    homes.join(home, homes.join(server)["link"], "--no-port-mapping")
    log = homes.directory / f"{home}.log"
    until(lambda: "large packets are lost" in log.read_text(), 2 * START_S, "join says why")
    found = doctor(homes, home)["bootstrap"]
    assert "large packets are lost" in found["detail"]
    assert "ip link set dev INTERFACE mtu 1280" in found["advice"]
    inside(internet.command(home), "ip", "link", "set", "dev", "eth", "mtu", "1280")
    until(lambda: relayed_through(homes, server) == 1, 3 * START_S, "they meet")
