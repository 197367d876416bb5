"""Machines behind NAT train a network together with public ones.

They connect directly where their NATs allow it, and through relays otherwise.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from digits import BATCH, DIGITS, SEED, torch_reference
from homes import Homes
from swarm import (
    COMMAND,
    START_S,
    Process,
    preloaded_fork_server,
    until,
)

from p2pnet.bootstrap.link import parse_any_link
from p2pnet.compute.state import model_digest
from p2pnet.data.datasets import open_data, steps_of
from p2pnet.demo.virtual_internet import Internet, missing_requirement

pytestmark = pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement())

EPOCHS = 2
STEPS = EPOCHS * steps_of(len(open_data("digits:train")[0]), BATCH, 1)


def expected_route(one: str, other: str) -> str:
    if one.startswith("pub"):
        return "called back"
    return "local" if one.partition("-")[0] == other.partition("-")[0] else "punched"


@pytest.mark.more
def test_nodes_behind_nat_train_by_direct_routes_while_a_relay_dies(tmp_path: Path) -> None:
    spec = tmp_path / "digits.json"
    spec.write_text(json.dumps(DIGITS))
    with Internet() as internet:
        homes = Homes(internet, tmp_path)
        try:
            public = [internet.public() for _ in range(3)]
            private = [internet.home(), internet.home(), strange := internet.home(symmetric=True)]
            homes.bootstrap = homes.join(public[0])["link"]
            for host in (*public[1:], *private):
                homes.join(host)
            expected = dict.fromkeys(public, "direct") | dict.fromkeys(private, "relayed")
            until(lambda: homes.reach(public[0]) == expected, START_S, "all know their reach")
            # Only now: a node that dials a peer before it has a relay needs no better route.
            homes.join(neighbour := internet.beside(private[0]))
            expected[neighbour] = "relayed"
            until(lambda: homes.reach(neighbour) == expected, START_S, "the last knows its reach")
            assert homes.cli(private[0], "submit", str(spec), "--train", "anyone").rc == 0
            options = ("--epochs", str(EPOCHS), "--batch-size", str(BATCH), "--seed", str(SEED))
            training = Process(
                internet.command(
                    private[1], *COMMAND, "train", "digits", "--data", "digits:train", *options,
                    "--json", "--data-dir", str(tmp_path / private[1]),
                ),
                homes.env,
                tmp_path / "training.log",
                preloaded_fork_server(),
            )  # fmt: skip
            homes.processes["training"] = training
            assert training.next_line() is not None  # the first epoch
            homes.processes[public[2]].signal(signal.SIGKILL)
            lines = [json.loads(training.next_line() or "") for _ in range(EPOCHS)]
            assert lines[-1]["model_digest"] == model_digest(torch_reference(STEPS))
            # Earlier calls depend on the placement; this one involves every node.
            everywhere = ("--name", "everywhere", "--hosts-min", str(len(expected) - 1))
            assert homes.cli(neighbour, "submit", str(spec), *everywhere).rc == 0
            kinds = {"local", "called back", "punched"}
            until(lambda: {how for _, _, how in homes.routes()} == kinds, START_S, "no relays")
            for one, other, how in homes.routes():
                assert how == expected_route(one, other)
                assert how != "punched" or strange not in (one, other)
        finally:
            homes.end()


@pytest.mark.more
def test_public_nodes_on_one_lan_need_no_bootstrap_address(tmp_path: Path) -> None:
    with Internet() as internet:
        homes = Homes(internet, tmp_path)
        try:
            first = internet.home()
            second = internet.beside(first)
            assert homes.join(first, "--public")["new_network"]
            assert not homes.join(second, "--public")["new_network"], "it has found the first one"
            joined = homes.processes[second].next_event("joined")
            assert joined["peer_id"] == homes.peer_ids[first]
            assert homes.join(internet.beside(second), "--public", "--no-lan")["new_network"]
            members = {row["peer_id"] for row in homes.cli(first, "members").json}
            assert members == {homes.peer_ids[first], homes.peer_ids[second]}
        finally:
            homes.end()


@pytest.mark.more
def test_on_a_lan_only_the_holders_of_a_link_find_each_other(tmp_path: Path) -> None:
    with Internet() as internet:
        homes = Homes(internet, tmp_path)
        try:
            ann = internet.home()
            eve = internet.beside(ann)
            joe = internet.beside(eve)
            bob = internet.beside(joe)
            link = parse_any_link(homes.join(ann)["link"])
            assert homes.join(eve)["new_network"]
            assert homes.join(joe, "--public")["new_network"]
            moved = (f"/ip4/127.0.0.1/tcp/9/p2p/{homes.peer_ids[ann]}",)  # as after a new lease
            homes.join(bob, replace(link, hints=moved).written())
            assert homes.processes[bob].next_event("joined")["peer_id"] == homes.peer_ids[ann]
            for host, swarm in ((ann, {ann, bob}), (eve, {eve}), (joe, {joe})):
                members = {row["peer_id"] for row in homes.cli(host, "members").json}
                assert members == {homes.peer_ids[each] for each in swarm}
            assert [homes.processes[host].err for host in (ann, eve, joe)] == ["", "", ""]
        finally:
            homes.end()


@pytest.mark.more
def test_port_mapping_replaces_relays(tmp_path: Path) -> None:
    with Internet() as internet:
        homes = Homes(internet, tmp_path)
        try:
            public, home = internet.public(), internet.home()
            inside, address, outside = internet.router(home)
            script = str(Path(__file__).parents[2] / "support" / "upnp_router.py")
            router = Process(
                [*inside, sys.executable, script, address, outside],
                homes.env, tmp_path / "router.log",
            )  # fmt: skip
            homes.processes["router"] = router
            assert router.next_line() == "ready\n"
            homes.bootstrap = homes.join(public)["link"]
            homes.join(home)
            expected = {public: "direct", home: "direct"}
            until(lambda: homes.reach(public) == expected, START_S, "the router lets others in")
            found = {row["peer_id"]: row for row in homes.cli(public, "members").json}
            addr = found[homes.peer_ids[home]]["addrs"][0]
            assert addr.startswith(f"/ip4/{outside}/tcp/")
            port = addr.rpartition("/")[2]
            assert port in mapped(inside)
            homes.processes[home].next_event("relayed")  # at first
            homes.processes[home].signal(signal.SIGTERM)
            homes.processes[home].next_event("left")
            assert port not in mapped(inside), "it has given them back"
        finally:
            homes.end()


def mapped(inside: list[str]) -> str:
    """The router's port mappings."""
    command = [*inside, "nft", "list", "map", "ip", "nat", "mapped"]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout
