"""An authority registers a host, and revokes its credential."""

from __future__ import annotations

from pathlib import Path

from swarm import START_S, Swarm, until


def test_a_host_is_registered_until_its_authority_revokes_that(calm: Swarm, tmp_path: Path) -> None:
    key = ("--key", str(tmp_path / "authority"))
    authority = calm.cli("trust", "keygen", *key, "--json", node=calm.nodes[0]).json["authority"]
    data_dir = tmp_path / "node"
    newcomer = calm.join(data_dir=data_dir)
    issued = calm.cli("trust", "issue", newcomer.peer_id, *key, node=calm.nodes[0])
    (tmp_path / "credential").write_text(issued.out)
    newcomer.leave()

    wrong = calm.cli("join", "--credential", str(tmp_path / "credential"), node=calm.nodes[0])
    assert "not" in wrong.sentence()
    newcomer = calm.join("--credential", str(tmp_path / "credential"), data_dir=data_dir)
    me = newcomer.peer_id

    def state() -> str:
        rows = calm.cli("trust", "list", authority, "--json", node=calm.nodes[1]).json
        return "".join(row["state"] for row in rows if row["peer_id"] == me)

    until(lambda: state() == "registered", START_S, "the credential is known")
    members = calm.cli("members", "--json", node=calm.nodes[1]).json
    assert [row["trust"] for row in members if row["peer_id"] == me] == ["registered"]
    assert calm.cli("trust", "revoke", me, *key, node=calm.nodes[1]).rc == 0
    assert state() == "revoked"
    newcomer.leave()
