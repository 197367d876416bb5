"""Nodes with only IPv6, with no network at start-up, or with a copied data directory."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
from homes import Homes
from swarm import START_S, until

from p2pnet.demo.virtual_internet import missing_requirement

pytestmark = pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement())


def offline_host(homes: Homes) -> str:
    """Adds a host on the public segment, without an address."""
    host = homes.internet.public()
    flush = homes.internet.command(host, "ip", "-4", "address", "flush", "dev", "out")
    subprocess.run(flush, check=True)
    return host


def add_address(homes: Homes, host: str, address: str) -> None:
    flags = ["nodad"] if ":" in address else []  # skip duplicate address detection
    add = homes.internet.command(host, "ip", "address", "add", address, "dev", "out", *flags)
    subprocess.run(add, check=True)


@pytest.mark.more
def test_ipv6_only_machines_find_each_other(homes: Homes) -> None:
    first, second = offline_host(homes), offline_host(homes)
    add_address(homes, first, "fd00::1/64")
    add_address(homes, second, "fd00::2/64")
    ready = homes.join(first, "--public")
    assert ready["new_network"]
    assert [addr.split("/")[1:3] for addr in ready["addrs"]] == [["ip6", "fd00::1"]]
    assert not homes.join(second, "--public")["new_network"], "it has found the first one"
    assert homes.processes[second].next_event("joined")["peer_id"] == homes.peer_ids[first]
    direct = dict.fromkeys((first, second), "direct")
    until(lambda: homes.reach(first) == direct, START_S, "each can dial the other")

    only_ip4 = f"/ip4/11.0.9.9/tcp/4001/p2p/{homes.peer_ids[first]}"
    found = homes.cli(second, "doctor", "--bootstrap", only_ip4).json
    assert any("this machine has no IPv4" in finding["advice"] for finding in found)


def test_node_started_offline_prints_its_invitation_once_online(homes: Homes) -> None:
    early, late = offline_host(homes), offline_host(homes)
    assert [addr.split("/")[2] for addr in homes.join(early)["addrs"]] == ["127.0.0.1"]
    add_address(homes, early, "192.168.7.1/24")
    homes.bootstrap = homes.processes[early].next_event("moved")["link"]
    assert "192.168.7.1" in homes.bootstrap
    add_address(homes, late, "192.168.7.2/24")
    assert not homes.join(late)["new_network"]
    until(lambda: len(homes.cli(early, "members").json) == 2, START_S, "it has joined")


@pytest.mark.more
def test_a_copied_data_directory_is_noticed_on_both_machines(homes: Homes, tmp_path: Path) -> None:
    first, copy = offline_host(homes), offline_host(homes)
    add_address(homes, first, "192.168.7.1/24")
    add_address(homes, copy, "192.168.7.2/24")
    homes.join(first)
    (tmp_path / copy).mkdir(mode=0o700)
    for name in ("identity", "tls"):
        source, target = tmp_path / first / name, tmp_path / copy / name
        (shutil.copytree if source.is_dir() else shutil.copy)(source, target)
    homes.join(copy)
    assert homes.peer_ids[first] == homes.peer_ids[copy]
    for host, other in ((first, "192.168.7.2"), (copy, "192.168.7.1")):
        said = f"another node runs with this node's identity, at {other}"
        until(lambda host=host, said=said: said in homes.processes[host].err, START_S, said)
