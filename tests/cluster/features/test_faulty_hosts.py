"""A faulty host among real processes is detected, quarantined in the log, and pardoned."""

from __future__ import annotations

from digits import DIGITS, digits_batches, plainly_trained
from swarm import Swarm

from p2pnet.vnode.state import model_digest

LIES_FROM = 3
STEPS = 7


def test_faulty_host_is_quarantined_and_result_is_unchanged(calm: Swarm) -> None:
    owner = calm.nodes[1]
    network = owner.client.submit({**DIGITS, "name": "checked", "check": "all"})
    hosts = {row["peer_id"] for row in network.locate()} - {owner.peer_id}
    liar = next(node for node in calm.nodes if node.peer_id in hosts)
    liar.stop_at("lie", "larger", LIES_FROM)
    try:
        for x, y in digits_batches(STEPS):
            network.train_step(x, y)
        network.finish()
    finally:
        liar.stop_at("lie", "")
    assert network.digest() == model_digest(plainly_trained(STEPS))
    assert liar.peer_id not in {row["peer_id"] for row in network.locate()}

    listed = calm.cli("quarantine", "list", "--json", node=calm.nodes[3]).json
    assert [(row["network"], row["peer_id"]) for row in listed] == [("checked", liar.peer_id)]
    (shown,) = calm.cli("quarantine", "show", "checked", liar.peer_id, "--json", node=owner).json
    assert shown["step"] >= LIES_FROM
    assert shown["differs"]
    assert shown["witnesses"]
    assert liar.peer_id not in shown["witnesses"]

    work = calm.cli("credits", "checked", "--json", node=calm.nodes[3]).json
    assert sum(row["flops_per_sample"] for row in work) > 0
    assert calm.cli("quarantine", "lift", "checked", liar.peer_id, node=owner).rc == 0
    assert calm.cli("quarantine", "list", "checked", "--json", node=owner).json == []
    names = [row["name"] for row in calm.cli("networks", "--json", node=owner).json]
    assert "checked" in names
    network.cancel()
