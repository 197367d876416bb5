"""With real nodes: a founder's node is replaced by name, and a volunteer forks the community."""

from __future__ import annotations

from pathlib import Path

import pytest
from swarm import Swarm


@pytest.mark.more
def test_replace_the_trusted_node_and_fork(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        attic = swarm.join("--name", "attic")
        made = attic.client.create_community("club")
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
        assert fork["charter"] != made["charter"]
        copy = attic.client.network("digits")
        assert (copy.info.network_id, copy.digest()) == (
            fork["network_id"],
            release["model_digest"],
        )
