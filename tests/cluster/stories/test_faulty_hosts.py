"""A faulty host among real processes is detected, quarantined in the log, and pardoned."""

from __future__ import annotations

import pytest
from digits import DIGITS, digits_batches, torch_reference
from swarm import Swarm

from p2pnet.compute.state import model_digest

FAULTY_FROM = 3
STEPS = 7


@pytest.mark.more
def test_faulty_host_is_quarantined_and_result_is_unchanged(shared_swarm: Swarm) -> None:
    owner = shared_swarm.nodes[1]
    network = owner.client.submit({**DIGITS, "name": "checked", "check": "all"})
    hosts = {row["peer_id"] for row in network.locate()} - {owner.peer_id}
    faulty = next(node for node in shared_swarm.nodes if node.peer_id in hosts)
    faulty.stop_at("corrupt", "larger", FAULTY_FROM)
    try:
        for x, y in digits_batches(STEPS):
            network.train_step(x, y)
        network.finish()
    finally:
        faulty.stop_at("corrupt", "")
    assert network.digest() == model_digest(torch_reference(STEPS))
    assert faulty.peer_id not in {row["peer_id"] for row in network.locate()}

    listed = shared_swarm.cli("quarantine", "list", "--json", node=shared_swarm.nodes[3]).json
    assert [(row["network"], row["peer_id"]) for row in listed] == [("checked", faulty.peer_id)]
    (shown,) = shared_swarm.cli(
        "quarantine", "show", "checked", faulty.peer_id, "--json", node=owner
    ).json
    assert shown["step"] >= FAULTY_FROM
    assert shown["differs"]
    assert shown["witnesses"]
    assert faulty.peer_id not in shown["witnesses"]

    work = shared_swarm.cli("credits", "checked", "--json", node=shared_swarm.nodes[3]).json
    assert sum(row["flops_per_sample"] for row in work) > 0
    assert shared_swarm.cli("quarantine", "lift", "checked", faulty.peer_id, node=owner).rc == 0
    assert shared_swarm.cli("quarantine", "list", "checked", "--json", node=owner).json == []
    names = [row["name"] for row in shared_swarm.cli("networks", "--json", node=owner).json]
    assert "checked" in names
    network.cancel()
