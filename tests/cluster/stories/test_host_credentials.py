"""An authority registers a host, and revokes its credential."""

from __future__ import annotations

from pathlib import Path

import pytest
from swarm import START_S, Swarm, until


@pytest.mark.more
def test_a_host_is_registered_until_its_authority_revokes_that(
    shared_swarm: Swarm, tmp_path: Path
) -> None:
    key = ("--key", str(tmp_path / "authority"))
    authority = shared_swarm.cli(
        "trust", "keygen", *key, "--json", node=shared_swarm.nodes[0]
    ).json["authority"]
    data_dir = tmp_path / "node"
    newcomer = shared_swarm.join(data_dir=data_dir)
    issued = shared_swarm.cli("trust", "issue", newcomer.peer_id, *key, node=shared_swarm.nodes[0])
    (tmp_path / "credential").write_text(issued.out)
    newcomer.leave()

    wrong = shared_swarm.cli(
        "join", "--credential", str(tmp_path / "credential"), node=shared_swarm.nodes[0]
    )
    assert "not" in wrong.sentence()
    newcomer = shared_swarm.join("--credential", str(tmp_path / "credential"), data_dir=data_dir)
    me = newcomer.peer_id

    def state() -> str:
        rows = shared_swarm.cli(
            "trust", "list", authority, "--json", node=shared_swarm.nodes[1]
        ).json
        return "".join(row["state"] for row in rows if row["peer_id"] == me)

    until(lambda: state() == "registered", START_S, "the credential is known")
    members = shared_swarm.cli("members", "--json", node=shared_swarm.nodes[1]).json
    assert [row["trust"] for row in members if row["peer_id"] == me] == ["registered"]
    assert shared_swarm.cli("trust", "revoke", me, *key, node=shared_swarm.nodes[1]).rc == 0
    assert state() == "revoked"
    newcomer.leave()
