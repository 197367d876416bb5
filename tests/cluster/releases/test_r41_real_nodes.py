"""R41 on three real nodes: after a withdrawal, no disk has the text, its tokens or its weights.

Ann founds the community, and hands it over to Cleo. Bob's node trains, and is off from before a
governor withdraws his data until after the handover.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from record_samples import assistant, user
from scripted_model import published
from swarm import START_S, Swarm, until
from versions import WORKING_TREE, Machine
from withdrawn_traces import stored_states, traces_of

from p2pnet.records.member_keys import fingerprint
from p2pnet.storage.volunteer_cache import EVICT_EVERY_S

pytestmark = [pytest.mark.more, pytest.mark.release]

SECRET, KEPT = "QuinceXylophone", "MarrowTambourine"
CLEANUP_S = 3 * EVICT_EVERY_S
TRAIN = "--adapter", "r=2,lr=0.01", "--epochs", "4", "--rehearsal", "0"
CHAT = "--message", "Hello", "--tokens", "2"


def states_of(machine: Machine, *names: str) -> set[str]:
    statuses = (machine.node.client.network(name).status() for name in names)
    return {ref.digest.hex() for status in statuses for ref in status.states.values()}


def release(governor: Machine, start: str) -> list[str]:
    """Returns the names of the adapter and of its release."""
    name = governor.ask("train", start, *TRAIN)["network"]
    proposal = governor.ask("propose", "--release", "latest", "--of", name)
    return [name, proposal["changes"]["release"]["would_be"]["name"]]


def wait_until_none(what: str, find: Any, *machines: Machine) -> None:
    def found() -> list[str]:
        return [file for machine in machines for file in find(machine.node.data_dir)]

    try:
        until(lambda: not found(), CLEANUP_S, f"no disk has {what}")
    finally:
        assert not found()


def test_r41_on_real_nodes(tmp_path: Path) -> None:
    published(tmp_path / "model", scale=4.0, layers=1)
    with Swarm(tmp_path) as swarm:
        ann = Machine(swarm, "ann", WORKING_TREE)
        link = ann.node.client.create_community("club")["link"]
        ann.ask("import", tmp_path / "model", "--name", "lm")
        bob, cleo = (Machine(swarm, name, WORKING_TREE, link) for name in ("bob", "cleo"))
        for author, name, reply in ((bob, "bobs", SECRET), (cleo, "cleos", KEPT)):
            rows = [{"messages": [user(f"{name} {n}?"), assistant(reply)]} for n in range(8)]
            author.node.client.register_data(name, rows)
            ann.ask("propose", "--add-data", name)
        learned = [*release(ann, "lm"), *release(ann, "club")]
        states = states_of(ann, *learned) - states_of(ann, "lm")
        for member in (bob, cleo):
            member.ask("chat", "club", "--local", *CHAT)
            assert stored_states(states, member.node.data_dir)
        assert {*traces_of(SECRET, ann.node.data_dir).values()} == {"text", "tokens"}

        author = bob.node.client.owner().peer_id
        bob.node.kill()
        told = ann.ask("data", "withdraw", "--from", author, "--yes")
        assert (told["releases"], told["networks"]) == (["club@v1", "club@v2"], learned[::2])
        assert told["current_release"] == "club@v2"
        wait_until_none("the text", lambda path: traces_of(SECRET, path), ann, cleo)

        clean = release(ann, "club")
        assert ann.attempt("prune", "--withdrawn").rc == 1, "nobody has confirmed it"
        rows = ann.ask("prune", "--withdrawn", "--yes")
        assert [(row["name"], row["stays"]) for row in rows] == [(name, None) for name in learned]

        heir, key = cleo.node.peer_id, cleo.node.client.owner().peer_id
        proposal = ann.node.client.propose(
            add_trusted=[heir],
            remove_trusted=[ann.node.peer_id],
            add_governors=[key],
            remove_governors=[ann.node.client.owner().peer_id],
            fingerprints=[fingerprint(heir)],
        )
        until(cleo.node.client.proposals, START_S, "Cleo sees the proposal")
        moved = cleo.node.client.sign(proposal["id"])["migrated"]
        assert {row["name"] for row in moved} == {"lm", *clean}
        wait_until_none("the weights", lambda path: stored_states(states, path), ann, cleo)
        ann.node.kill()
        cleo.restart(WORKING_TREE)
        bob.restart(WORKING_TREE)

        assert [row["pruned"] for row in bob.ask_when_back("releases")] == [True, True, False]
        for name in (*learned, "club@v1", "club@v2"):
            assert bob.attempt("export", name, "--output", tmp_path / "export").rc == 1
        assert cleo.attempt("data", "read", "bobs").rc == 1
        assert KEPT in cleo.attempt("data", "read", "cleos").out
        wait_until_none("the text", lambda path: traces_of(SECRET, path), ann, bob, cleo)
        wait_until_none("the weights", lambda path: stored_states(states, path), ann, bob, cleo)
        bob.ask_when_back("chat", "club", *CHAT)
