"""R39 on real nodes: two signers make three releases of an int4 base, and members follow them.

Bob signs, and is killed as the second release arrives. Olga's node only follows. Ned's
becomes a trusted node. Wrong patches and full disks are left to the test in memory.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from record_samples import assistant, user
from scripted_model import published
from swarm import START_S, Node, Swarm, until
from versions import WORKING_TREE, Machine

from p2pnet.client.inference.held_release import held_model
from p2pnet.records.member_keys import fingerprint

pytestmark = [pytest.mark.more, pytest.mark.release]

CHAT = "--message", "Hello", "--tokens", "12", "--temperature", "0"
ADAPTER = "r=2,lr=0.02"  # at the default rate, a few steps may not change the answer


def held_by(node: Node) -> str:
    held = node.client.run(held_model(node.client.session))
    return held.name if held else ""


def sign(proposal: Any, signer: Node, *others: Node, **options: Any) -> None:
    until(
        lambda: [row["id"] for row in signer.client.proposals()] == [proposal["id"]],
        START_S,
        "it is the only proposal",
    )
    assert signer.client.sign(proposal["id"], compare=False, **options)["stage"] == "decided"
    until(
        lambda: all(node.client.charter()["decision"] == proposal["decision"] for node in others),
        START_S,
        "all know the decision",
    )


def accept_contributions(week: int, ann: Node, bob: Node) -> None:
    for day in ("monday", "friday"):
        name = f"{day}{week}"
        rows = [{"messages": [user(f"{name}?"), assistant(name)]}]
        accepted = ann.client.propose(add_data=bob.client.register_data(name, rows)["dataset_id"])
    sign(accepted, bob, ann)
    assert len(ann.client.training_mix()) == 2 * week


def wait_until_held(name: str, machine: Machine) -> None:
    until(lambda: held_by(machine.node) == name, 3 * START_S, f"the node has {name}")


def answer(machine: Machine, *flags: str) -> str:
    return machine.ask("chat", "club", *CHAT, *flags)["answer"]


def test_r39_on_real_nodes(tmp_path: Path) -> None:
    published(tmp_path / "model", scale=4.0, layers=1, hidden_size=128, intermediate_size=256)
    with Swarm(tmp_path) as swarm:
        ann = Machine(swarm, "ann", WORKING_TREE)
        founder = ann.node.client
        link = founder.create_community("club")["link"]
        base = founder.import_model(tmp_path / "model", name="lm", weights="int4")
        bob = Machine(swarm, "bob", WORKING_TREE, link)
        olga = Machine(swarm, "olga", WORKING_TREE, link)

        def decide(proposal: Any, **options: Any) -> None:
            sign(proposal, bob.node, ann.node, olga.node, **options)

        decide(founder.propose(add_governors=bob.node.client.owner().peer_id, threshold=2))
        bob.ask("chat", "lm", "--local", *CHAT)

        answers = []
        for week in (1, 2, 3):
            accept_contributions(week, ann.node, bob.node)
            tuned = base.fine_tune(name=f"week{week}", adapter=ADAPTER, epochs=4, rehearsal=0)
            patches = {*bob.node.data_dir.glob("blobs/*.delta")}
            decide(founder.propose(release="latest", of=tuned, name=f"release{week}"))
            if week == 2:
                bob.restart(WORKING_TREE)
            wait_until_held(f"release{week}", bob)
            assert {*bob.node.data_dir.glob("blobs/*.delta")} - patches
            answers.append(answer(ann))
            assert answer(bob, "--local") == answer(olga) == answers[-1]
        assert answers[0] != answers[-1]

        ned = Machine(swarm, "ned", WORKING_TREE, link)
        heir = ned.node.peer_id
        decide(founder.propose(add_trusted=[heir]), fingerprints=[fingerprint(heir)])
        founder.migrate()
        decide(founder.propose(release="v1", compare=False))
        for machine in (bob, ned):
            wait_until_held("release1", machine)
        assert any(ned.node.data_dir.glob("blobs/*.delta"))
        assert answer(ned) == answer(olga) == answers[0]

        for machine in (ann, bob, olga, ned):
            machine.node.kill()
        for member in (bob, olga):
            member.restart(WORKING_TREE)
            assert answer(member) == answers[0]
            member.node.kill()
