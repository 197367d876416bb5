"""On real nodes, two signers make weekly releases of an int4 base, and a member follows them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from record_samples import assistant, user
from scripted_model import published
from swarm import START_S, Node, Swarm, until
from test_community_answers import CHAT

from p2pnet.client.inference.held_release import held_model

pytestmark = [pytest.mark.more, pytest.mark.release]


def held_by(node: Node) -> str:
    held = node.client.run(held_model(node.client.session))
    return held.name if held else ""


def sign(proposal: Any, signer: Node, *others: Node) -> None:
    until(
        lambda: [row["id"] for row in signer.client.proposals()] == [proposal["id"]],
        START_S,
        "it is the only proposal",
    )
    assert signer.client.sign(proposal["id"], compare=False)["stage"] == "decided"
    until(
        lambda: all(node.client.charter()["decision"] == proposal["decision"] for node in others),
        START_S,
        "all know the decision",
    )


def test_a_member_follows_two_releases_and_a_rollback(tmp_path: Path) -> None:
    published(tmp_path / "model", scale=4.0, layers=1, hidden_size=128, intermediate_size=256)
    with Swarm(tmp_path) as swarm:
        ann = swarm.join()
        link = ann.client.create_community("club")["link"]
        base = ann.client.import_model(tmp_path / "model", name="lm", weights="int4")
        bob = swarm.join(link)
        sign(ann.client.propose(add_governors=bob.client.owner().peer_id, threshold=2), bob, ann)
        assert swarm.cli("chat", "lm", "--local", *CHAT, node=bob).rc == 0

        answers = []
        for week in (1, 2):
            for day in ("monday", "friday"):
                name = f"{day}{week}"
                rows = [{"messages": [user(f"{name}?"), assistant(name)]}]
                dataset_id = bob.client.register_data(name, rows)["dataset_id"]
                accepted = ann.client.propose(add_data=dataset_id)
            sign(accepted, bob, ann)
            assert len(ann.client.training_mix()) == 2 * week

            tuned = base.fine_tune(name=f"week{week}", adapter="r=2", epochs=4, rehearsal=0)
            patches = {*bob.data_dir.glob("blobs/*.delta")}
            sign(ann.client.propose(release="latest", of=tuned), bob, ann)
            until(lambda at=week: held_by(bob) == f"week{at}-4", START_S, "Bob has the release")
            assert {*bob.data_dir.glob("blobs/*.delta")} - patches
            answers.append(swarm.cli("chat", "club", *CHAT, node=ann).json)
        assert answers[0] != answers[1]

        sign(ann.client.propose(release="v1", compare=False), bob, ann)
        until(lambda: held_by(bob) == "week1-4", START_S, "Bob has the first release again")
        ann.kill()
        bob.kill()
        bob = swarm.join(data_dir=bob.data_dir)
        assert swarm.cli("chat", "club", "--local", *CHAT, node=bob).json == answers[0]
