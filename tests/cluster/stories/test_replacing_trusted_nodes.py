"""With real nodes: a community changes hands, also a private one, and a volunteer forks it."""

from __future__ import annotations

from pathlib import Path

import pytest
from seat_checks import OUTSIDER, ROUTER, refuses_calls, wait_for_seat
from swarm import START_S, Swarm, until

from p2pnet.errors import RemoteError
from p2pnet.net import identity


@pytest.mark.more
def test_replace_the_trusted_node_and_fork(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        attic = swarm.join("--name", "attic")
        made = attic.client.create_community("club", private=False)
        swarm.cli("submit", "digits", "--json", node=attic).json  # noqa: B018
        (attic.client.network("digits")).train("digits:train[:64]")
        release = attic.client.propose(release="latest")["changes"]["release"]["would_be"]
        cellar = swarm.join(made["link"], "--name", "cellar")
        for node in (attic, cellar):
            node.process.next_event("community")

        change = "propose", "--add-trusted", "cellar", "--remove-trusted", "attic", "--json"
        assert "--fingerprint" in swarm.cli(*change, node=attic).sentence()
        read = swarm.cli("charter", "fingerprint", "--json", node=cellar).json["node"]
        row = swarm.cli(*change, "--fingerprint", read["fingerprint"], node=attic).json
        assert [each["name"] for each in row["migrated"]] == [release["name"], "digits"]
        assert cellar.client.verify_release() == release
        assert "relies on this trusted node" in swarm.cli("fork", "mine", node=cellar).sentence()

        fork = swarm.cli("fork", "mine", "--json", node=attic).json
        assert (fork["trusted"], fork["step"]) == ([attic.peer_id], release["step"])
        assert fork["charter"] in fork["link"]
        assert fork["private"]
        assert refuses_calls(attic, identity.load(cellar.data_dir / "identity"))
        wait_for_seat(swarm.join(fork["link"], *ROUTER))
        assert fork["charter"] != made["charter"]
        copy = attic.client.network("digits")
        assert (copy.info.network_id, copy.digest()) == (
            fork["network_id"],
            release["model_digest"],
        )


@pytest.mark.more
@pytest.mark.parametrize("old", ["on", "off"])
@pytest.mark.parametrize("replaced", ["node", "governor", "both"])
@pytest.mark.ci_cases("both-on")
def test_a_private_community_changes_hands(tmp_path: Path, replaced: str, old: str) -> None:
    with Swarm(tmp_path) as swarm:
        ann = swarm.join("--name", "ann")
        link = ann.client.create_community("club")["link"]
        bob, member = swarm.join(link), swarm.join(link, *ROUTER)
        ann.client.submit("digits").train("digits:train[:64]")
        release = ann.client.propose(release="latest")["changes"]["release"]["would_be"]
        ann.client.register_data("facts", "digits:train[:8]")
        ann.client.propose(add_data="facts")
        ann.client.ban(OUTSIDER.peer_id)
        for node in (bob, member):
            wait_for_seat(node)

        change = {"add_governors": bob.client.owner().peer_id, "threshold": 2}
        if replaced != "node":
            change |= {"remove_governors": ann.client.owner().peer_id, "threshold": 1}
        if replaced != "governor":
            change |= {"add_trusted": bob.peer_id, "remove_trusted": ann.peer_id}
        ann.client.propose(**change)
        until(bob.client.proposals, START_S, "Bob has the proposal")
        if old == "off":
            assert swarm.cli("leave", node=ann).rc == 0
            ann.end()
            for attempt in (bob.client.sign, bob.client.migrate):
                with pytest.raises(RemoteError, match="training mix"):
                    attempt()
            ann = swarm.join(data_dir=ann.data_dir)
            until(lambda: ann.peer_id in bob.alive(), START_S, "Ann's node is back")
            bob.client.migrate()
        else:
            bob.client.sign()
        is_refused = refuses_calls(bob, identity.load(ann.data_dir / "identity"), ["Data/List"])
        assert is_refused == (replaced == "both")
        version = bob.client.run(bob.client.session.info()).charter
        until(
            lambda: member.client.run(member.client.session.info()).charter == version,
            START_S,
            "the member knows of the decision",
        )
        if replaced != "governor":
            ann.end()
        assert member.client.read_data("facts")["total"] == 8
        assert member.client.verify_release() == release
        assert [row["peer_id"] for row in bob.client.bans()] == [OUTSIDER.peer_id]
