"""`p2pnet dht`: its JSON and text output, through a node and as a standalone client."""

from __future__ import annotations

import io
import re
import sys
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import pytest
from swarm import Node, Result, Swarm

import p2pnet
from p2pnet.base.keys import KeyPair
from p2pnet.cli import main
from p2pnet.records.keyspace import cid_of, network_key, record_key

STRANGER = KeyPair.from_seed(b"x" * 32).peer_id
UNUSED_CID = cid_of(record_key("/p2pnet/nothing is here"))
MODES = ["through a node", "as a client"]


def run_dht(shared_swarm: Swarm, mode: str, *args: str) -> Result:
    """Runs `p2pnet dht ...` through node 2, or as a client that bootstraps from node 4."""
    if mode == "through a node":
        return shared_swarm.cli("dht", *args, node=shared_swarm.nodes[2])
    return shared_swarm.cli("dht", *args, "--bootstrap", shared_swarm.nodes[4].link)


def run_in_process(shared_swarm: Swarm, *args: str) -> Result:
    """Runs `p2pnet dht ...` through node 2, in this process."""
    out, err = io.StringIO(), io.StringIO()
    before, rc = sys.argv, 0
    sys.argv = ["p2pnet", "dht", *args, "--data-dir", str(shared_swarm.nodes[2].data_dir)]
    try:
        with redirect_stdout(out), redirect_stderr(err):
            main()
    except SystemExit as stop:
        rc = int(stop.code or 0)
    finally:
        sys.argv = before
    return Result(rc, out.getvalue(), err.getvalue())


def peer_json(node: Node) -> dict[str, object]:
    """A peer as the commands print it in JSON."""
    addrs = [addr.removesuffix(f"/p2p/{node.peer_id}") for addr in node.ready["addrs"]]
    return {"peer_id": node.peer_id, "addrs": addrs}


@pytest.mark.parametrize("mode", MODES)
def test_find_peer(shared_swarm: Swarm, mode: str) -> None:
    node = shared_swarm.nodes[3]
    found = run_dht(shared_swarm, mode, "find-peer", node.peer_id, "--json")
    assert (found.rc, found.err) == (0, "")
    assert found.json == peer_json(node)


def test_find_peer_finds_the_node_itself_and_prints_full_addresses(shared_swarm: Swarm) -> None:
    node = shared_swarm.nodes[2]
    assert run_in_process(shared_swarm, "find-peer", node.peer_id, "--json").json == peer_json(node)
    output = run_in_process(shared_swarm, "find-peer", node.peer_id).out
    assert output.splitlines() == [node.peer_id, *(f"    {addr}" for addr in node.ready["addrs"])]


def test_unknown_peer_is_an_error(shared_swarm: Swarm) -> None:
    sentence = run_dht(shared_swarm, "as a client", "find-peer", STRANGER, "--json").sentence()
    assert STRANGER in sentence


@pytest.mark.parametrize("text", ["nonsense", "12D3KooW", "0OIl", STRANGER[:-2], "x" * 500])
def test_invalid_peer_id_is_an_error(shared_swarm: Swarm, text: str) -> None:
    assert "is not a peer id" in run_in_process(shared_swarm, "find-peer", text).sentence()


@pytest.mark.more
def test_get_finds_a_network_record_by_name_id_or_cid(
    shared_swarm: Swarm, trained_network: p2pnet.Network
) -> None:
    network_id = trained_network.info.network_id
    for key in ("quiet", network_id, cid_of(network_key(network_id))):
        (row,) = run_in_process(shared_swarm, "get", key, "--json").json
        assert list(row) == [
            "cid", "author", "kind", "epoch", "sequence", "age_s", "expires_in_s", "content",
        ]  # fmt: skip
        assert (row["kind"], row["author"]) == ("network", shared_swarm.nodes[1].peer_id)
        assert row["epoch"] >= 1  # higher if it was placed again on a busy machine
        assert row["age_s"] >= 0
        assert 0 < row["expires_in_s"] <= 24 * 3600
        content = row["content"]
        assert content["network_id"] == network_id
        assert content["name"] == "quiet"
        assert content["orchestrator"] == shared_swarm.nodes[1].peer_id
        assert content["vnodes"] == list(trained_network.info.vnodes)


@pytest.mark.parametrize("mode", MODES)
def test_get_of_a_vnode_record_agrees_with_whereis(
    shared_swarm: Swarm, trained_network: p2pnet.Network, mode: str
) -> None:
    (place,) = trained_network.locate("fc1")
    (row,) = run_dht(shared_swarm, mode, "get", "quiet/fc1", "--json").json
    assert row["kind"] == "allocation"
    assert row["cid"] == place["cid"]
    assert row["author"] == row["content"]["claimant"] == shared_swarm.nodes[1].peer_id
    assert row["content"]["vnode"] == "fc1"
    assert row["content"]["host"] == place["peer_id"]
    assert row["content"]["addrs"] == place["addrs"]
    (by_cid,) = run_in_process(shared_swarm, "get", place["cid"], "--json").json
    assert by_cid["content"] == row["content"]


def test_providers_of_a_vnode_are_its_hosts(
    shared_swarm: Swarm, trained_network: p2pnet.Network
) -> None:
    (place,) = trained_network.locate("fc2")
    for result in (
        run_in_process(shared_swarm, "providers", "quiet/fc2", "--json"),
        run_dht(shared_swarm, "as a client", "providers", place["cid"], "--json"),
    ):
        rows = result.json
        hosts = {node.peer_id: peer_json(node) for node in shared_swarm.nodes}
        assert place["peer_id"] in [row["peer_id"] for row in rows]
        assert all(row == hosts[row["peer_id"]] for row in rows)


def test_key_without_providers(shared_swarm: Swarm) -> None:
    assert run_in_process(shared_swarm, "providers", UNUSED_CID, "--json").json == []
    output = run_in_process(shared_swarm, "providers", UNUSED_CID)
    assert (output.rc, output.out) == (0, f"No peer provides {UNUSED_CID}.\n")


def test_stats(shared_swarm: Swarm) -> None:
    others = len(shared_swarm.nodes[0].alive()) - 1  # a node of another test may have left
    stats = run_in_process(shared_swarm, "stats", "--json").json
    assert stats["peers"] == others
    assert stats["holders"] == others
    assert stats["requests_answered"] > 0
    client = run_dht(shared_swarm, "as a client", "stats", "--json").json
    assert client["peers"] >= 1
    assert client["records"] == 0, "a client stores no records for others"
    output = run_in_process(shared_swarm, "stats").out
    assert re.search(rf"^Peers +{others}$", output, re.MULTILINE)
    assert len(output.splitlines()) == len(stats)


def test_text_output(shared_swarm: Swarm, trained_network: p2pnet.Network) -> None:
    (place,) = trained_network.locate("fc1")
    records = run_in_process(shared_swarm, "get", "quiet/fc1").out
    assert records.startswith(f"allocation by {shared_swarm.nodes[1].peer_id}, claim ")
    assert f"    host          {place['peer_id']}\n" in records
    providers = run_in_process(shared_swarm, "providers", "quiet/fc1").out
    assert f"{place['addrs'][0]}/p2p/{place['peer_id']}\n" in providers


WRONG = {
    "no such name": (["get", "nowhere"], "no record under 'nowhere'"),
    "nothing under a CID": (["get", UNUSED_CID], UNUSED_CID),
    "no such network": (["get", "nowhere/fc1"], "there is no network 'nowhere'"),
    "providers of no such network": (["providers", "nowhere/fc1"], "'nowhere'"),
    "no such VNode": (["get", "quiet/fc9"], "it has fc1"),
    "providers of no such VNode": (["providers", "quiet/fc9"], "it has fc1"),
    "providers of a network": (["providers", "quiet"], "neither NAME/VNODE nor the CID"),
    "a CID that is cut short": (["providers", UNUSED_CID[:-3]], "neither NAME/VNODE nor the CID"),
}


@pytest.mark.parametrize("name", WRONG)
def test_missing_record_is_an_error(
    shared_swarm: Swarm, trained_network: p2pnet.Network, name: str
) -> None:
    args, expected = WRONG[name]
    assert expected in run_in_process(shared_swarm, *args, "--json").sentence()


@pytest.mark.parametrize("args", [["find-peer"], ["frobnicate"], ["get", "a", "b"]])
def test_wrong_usage(shared_swarm: Swarm, args: list[str]) -> None:
    done = run_in_process(shared_swarm, *args)
    assert (done.rc, done.out) == (2, "")
    assert "Usage: p2pnet dht" in done.err


@pytest.mark.more
def test_client_queries_a_dht_with_another_protocol_id(tmp_path: Path) -> None:
    other = ("--kad-protocol", "/test/kad/1")
    with Swarm(tmp_path) as swarm:
        first, second = swarm.grow(2, *other)
        wanted = ["dht", "find-peer", second.peer_id, "--bootstrap", first.link, "--json"]
        assert swarm.cli(*wanted, *other).json == peer_json(second)
        assert "no peer" in swarm.cli(*wanted).sentence()
