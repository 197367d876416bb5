"""Real nodes join by an invitation with seats, which a governor lists and revokes."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from seat_checks import seat_events
from swarm import START_S, Node, Swarm, until

from p2pnet.bootstrap.link import parse_link

ROUTER = ("--memory", "0")


def outcome(node: Node) -> str:
    return next(event["text"] for event in seat_events(node) if event["state"] != "undecided")


@pytest.mark.more
def test_invite_join_list_and_revoke(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        founder = swarm.join(*ROUTER)
        member = swarm.join(founder.client.create_community("club", private=False)["link"], *ROUTER)
        assert swarm.cli("invite", "--name", "lab", node=founder).rc == 2
        invite = "invite", "--machines", "2", "--name", "lab", "--json"
        assert "only the governors" in swarm.cli(*invite, node=member).sentence()
        made = swarm.cli(*invite, node=founder).json
        link, secret = made["link"], parse_link(made["link"]).secret
        assert made["share"] == 2 / 3

        first = swarm.join(link, "--name", "pc1", "--log-level", "debug", *ROUTER)
        assert "has a seat of the invitation lab" in outcome(first)
        assert "another node is running" in swarm.cli("join", link, *ROUTER, node=member).sentence()
        assert "The running node now claims" in swarm.cli("join", link, node=member).out
        assert "has a seat of the invitation lab" in outcome(member)
        assert "All seats" in outcome(swarm.join("--bootstrap", link, *ROUTER))
        listed = swarm.cli("community", "invitations", node=founder).out
        assert "lab: 2 of 2 seats taken, full" in listed
        assert f"{first.peer_id}  pc1" in listed

        assert first.client.community()["role"] == "router"
        assert secret not in first.client.invite()["link"] + first.process.err
        first.end()
        files = [path for path in first.data_dir.rglob("*") if path.is_file()]
        assert not [path for path in files if secret.encode() in path.read_bytes()]

        assert "community ban" in swarm.cli("trust", "revoke", member.peer_id, node=founder).out
        founder.client.ban(member.peer_id)
        assert "has banned this machine" in outcome(member)
        assert member.peer_id in swarm.cli("community", "ban", node=founder).out
        founder.client.ban(member.peer_id, lift=True)
        assert "has lifted" in outcome(member)

        assert "with 2 occupied seats" in swarm.cli("community", "revoke", "lab", node=founder).out
        assert not founder.client.revoke_invitation("lab")["changed"]
        assert "was revoked" in outcome(swarm.join(data_dir=first.data_dir))


@pytest.mark.release
def test_a_sole_governor_registers_machines_with_one_command(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        founder = swarm.join(*ROUTER)
        founder.client.create_community("club", private=False)
        assert swarm.cli("invite", "--registered", node=founder).rc == 2
        made = swarm.cli("invite", "--machines", "2", "--name", "lab", "--registered", node=founder)
        assert "does not stop a careful backdoor" in made.out
        assert "lab (registered)" in swarm.cli("community", "invitations", node=founder).out
        assert "only sampled: yes" in swarm.cli("charter", "show", node=founder).out
        assert swarm.cli("propose", "--sample-registered", "no", node=founder).rc == 0
        assert not founder.client.charter()["sample_registered"]


@pytest.mark.release
def test_cloned_disks_are_told_what_to_do(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        founder = swarm.join(*ROUTER)
        founder.client.create_community("club", private=False)
        original = swarm.join(founder.client.invite(machines=3)["link"], *ROUTER)
        assert "has a seat" in outcome(original)

        def clone(name: str, *files: str) -> Node:
            (tmp_path / name).mkdir(mode=0o700)
            for file in ("join.json", "seat", *files):
                shutil.copy(original.data_dir / file, tmp_path / name)
            return swarm.join(data_dir=tmp_path / name)

        assert "is a copy of another machine's" in outcome(clone("with a new key"))
        twins = original, clone("with the same key", "identity")
        until(
            lambda: any("its data directory is a copy" in each.process.err for each in twins),
            START_S,
            "the shared identity is noticed",
        )
        assert len(founder.client.invitations()[0]["machines"]) == 1
