"""Two nodes are restricted to one service and a third is open: placement, and refusal messages."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from swarm import Node, Swarm, until

from p2pnet.client import signed_lists
from p2pnet.graph.memory import vnode_bytes
from p2pnet.graph.spec import load_spec

LAYERS = 5
ROOM_LAYERS = 2.9  # per node: the network of LAYERS needs all three nodes


def chain(name: str, layers: int) -> dict[str, Any]:
    """A chain of `layers` equal Linears, and a small output layer."""
    config = {"in_features": 64, "out_features": 64}
    nodes: list[dict[str, Any]] = [
        {"id": f"fc{n}", "type": "Linear", "config": config} for n in range(layers)
    ]
    small = {"in_features": 64, "out_features": 10}
    return {
        "name": name,
        "inputs": {"x": {"shape": [64], "dtype": "float32"}},
        "nodes": [*nodes, {"id": "out", "type": "Linear", "config": small}],
        "loss": {"id": "loss", "type": "CrossEntropyLoss"},
        "optimizer": {"type": "SGD", "lr": 0.1},
    }


def node_memory() -> str:
    """A node's `--memory` limit."""
    layer = vnode_bytes(load_spec(chain("one", 1)), "fc0")
    return str(round(ROOM_LAYERS * layer))


@dataclass
class ServiceSwarm:
    """A swarm in which nodes 1 and 2 serve one service, which lists node 1's user as an owner."""

    swarm: Swarm
    file: Path
    service_id: str
    owner: str

    def command_json(self, *args: str) -> Any:
        """Runs `p2pnet service ARGS --json`."""
        done = self.swarm.cli("service", *args, "--json")
        assert done.rc == 0, done
        return done.json


@pytest.fixture(scope="module")
def club(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServiceSwarm]:
    with Swarm(tmp_path_factory.mktemp("club")) as swarm:
        memory = ("--memory", node_memory())
        swarm.grow(1, *memory)
        made = ServiceSwarm(swarm, swarm.directory / "club.json", "", "")
        governors = []
        for n in range(3):
            shown = made.command_json("key", "--key", str(swarm.directory / f"governor{n}"))
            governors += ["--governor", shown["governor"]]
        made.owner = made.command_json("key", "--key", str(swarm.directory / "n1" / "owner"))[
            "governor"
        ]
        new = made.command_json(
            "new", str(made.file), "--name", "club", "--threshold", "2", *governors,
            "--owner", made.owner,
        )  # fmt: skip
        made.service_id = new["id"]
        swarm.join("--service", str(made.file), *memory)  # the file: not signed yet
        swarm.join("--service", made.service_id, *memory)
        swarm.wait_until_all_see_all()
        yield made


def submit(club: ServiceSwarm, spec: dict[str, Any], node: int) -> Any:
    """Runs `p2pnet submit` through a node."""
    file = club.swarm.directory / f"{spec['name']}.yaml"
    file.write_text(json.dumps(spec))  # JSON is YAML
    return club.swarm.cli("submit", str(file), "--json", node=club.swarm.nodes[node])


def hosts(club: ServiceSwarm, name: str) -> set[int]:
    """The numbers of the nodes that host a network, according to the DHT."""
    number = {node.peer_id: n for n, node in enumerate(club.swarm.nodes)}
    rows = until(
        lambda: club.swarm.cli("whereis", name, "--json", node=club.swarm.nodes[0]).json,
        30, f"{name} is in the DHT",
    )  # fmt: skip
    return {number[row["peer_id"]] for row in rows}


def version(node: Node) -> int:
    """The version of the service manifest that a node follows; 0 if it has none."""
    return int(node.client.run(signed_lists.pinned(node.client.session))["version"])


def hosted_count(node: Node) -> int:
    """The number of VNodes in the node's own member record."""
    rows = {row["peer_id"]: row for row in node.client.members()}
    return int(rows[node.peer_id]["vnodes"])


def all_are_hosting(node: Node) -> bool:
    """Whether the node sees every member as accepting VNodes."""
    return all(row["capabilities"]["hosting"] for row in node.client.members())


@pytest.mark.more
def test_ready_event_names_the_service(club: ServiceSwarm) -> None:
    service = [node.ready["service"] for node in club.swarm.nodes]
    assert service == [None, *2 * [{"id": club.service_id, "version": 0}]]
    assert "--service" in club.swarm.cli("service", "show", node=club.swarm.nodes[0]).sentence()


@pytest.mark.more
def test_service_is_published_enforced_and_updated(club: ServiceSwarm) -> None:
    swarm = club.swarm
    unlisted = chain("unlisted", 0)

    # Too few governors have signed.
    key = [str(swarm.directory / f"governor{n}") for n in range(3)]
    club.command_json("sign", str(club.file), "--key", key[0])
    refused = swarm.cli("service", "publish", str(club.file), node=swarm.nodes[0]).sentence()
    assert "2 of the 3 governors of club must sign, but only 1 did" in refused

    # With enough signatures, a client that is not a member can publish it.
    club.command_json("sign", str(club.file), "--key", key[2])
    published = club.command_json("publish", str(club.file), "--bootstrap", str(swarm.bootstrap))
    assert published["valid"]
    for node in swarm.nodes[1:]:
        until(partial(version, node), 30, "the nodes of the service find its manifest")
    by_id = swarm.cli("service", "show", club.service_id, "--json", node=swarm.nodes[0])
    assert by_id.json == published
    assert published["owners"] == [club.owner]

    # An unlisted network is placed only on the open node; a restricted node explains why.
    submitted = submit(club, unlisted, node=2)
    assert submitted.rc == 0
    assert submitted.json["orchestrator"] == swarm.nodes[0].peer_id
    for expected in ("serves only the service club", club.service_id, "does not list"):
        assert expected in submitted.err
    assert hosts(club, "unlisted") == {0}

    # A listed network is placed on all nodes, once node 1 knows that the others are hosting.
    until(partial(all_are_hosting, swarm.nodes[1]), 30, "node 1 knows who hosts")
    listed = submit(club, chain("listed", LAYERS), node=1)
    assert listed.rc == 0, listed
    assert hosts(club, "listed") == {0, 1, 2}

    # The next version lists no owner: its nodes drop the network, though it fits nowhere else.
    second = swarm.directory / "club2.json"
    body = json.loads(club.file.read_text()) | {"version": 2, "owners": [], "signatures": []}
    second.write_text(json.dumps(body))
    for each in key[:2]:
        club.command_json("sign", str(second), "--key", each)
    club.command_json("publish", str(second), "--data-dir", str(swarm.nodes[1].data_dir))
    until(lambda: hosted_count(swarm.nodes[1]) == 0, 60, "node 1 has dropped its VNodes")


@pytest.mark.more  # it needs the manifest that the test above has signed
def test_misuse_is_reported_in_one_sentence(club: ServiceSwarm, tmp_path: Path) -> None:
    swarm = club.swarm
    joined = swarm.cli("join", "--service", "nonsense", "--data-dir", str(tmp_path / "n"))
    assert "'nonsense' is neither a service's id" in joined.sentence()
    stranger = str(tmp_path / "stranger")
    swarm.cli("service", "key", "--key", stranger)
    signed = swarm.cli("service", "sign", str(club.file), "--key", stranger)
    assert "not one of the 3 governors" in signed.sentence()
    broken = tmp_path / "broken.json"
    broken.write_text(json.dumps(json.loads(club.file.read_text()) | {"version": 2}))
    published = swarm.cli("service", "publish", str(broken), node=swarm.nodes[0])
    assert "sign it again" in published.sentence()
    nobody = swarm.cli("service", "show", "0" * 32, node=swarm.nodes[0])
    assert "has no manifest" in nobody.sentence()
