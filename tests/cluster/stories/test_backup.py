"""The only trusted node is restored from a copy of its data directory, as the manual describes."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from round_jobs import BATCH, ROUNDS, data
from seat_checks import OUTSIDER, wait_for_seat
from small_network import SMALL
from swarm import START_S, Node, Swarm, until


def train_with(trusted: Node, volunteer: Node) -> None:
    """Runs a job until a further update of the volunteer is committed."""
    network = trusted.client.network("small")

    def updates() -> int:
        return sum(row["steps"] for row in network.credits() if row["peer_id"] == volunteer.peer_id)

    before = updates()
    network.begin_job(data(), batch_size=BATCH, epochs=10_000)
    until(lambda: updates() > before, START_S, "the volunteer takes part")
    network.stop_job()


@pytest.mark.release
def test_a_backup_that_is_older_than_what_members_have_seen(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        ann = swarm.join()
        link = ann.client.create_community("club")["link"]
        ann.client.submit(SMALL | ROUNDS).train(data(), batch_size=BATCH)
        release = ann.client.propose(release="latest")["changes"]["release"]["would_be"]
        ann.client.register_data("facts", data())
        ann.client.propose(add_data="facts")
        ann.client.ban(OUTSIDER.peer_id)
        wait_for_seat(member := swarm.join(link))

        assert swarm.cli("leave", node=ann).rc == 0
        shutil.copytree(ann.data_dir, tmp_path / "backup")
        ann.end()
        ann = swarm.join(data_dir=ann.data_dir)
        train_with(ann, member)
        ann.client.propose(release="latest", compare=False)
        later = ann.client.run(ann.client.session.info()).charter

        def knows_later(node: Node) -> bool:
            return node.client.run(node.client.session.info()).charter == later

        until(lambda: knows_later(member), START_S, "the member has the later decision")
        ann.kill()
        shutil.rmtree(ann.data_dir)

        ann = swarm.join(data_dir=shutil.copytree(tmp_path / "backup", tmp_path / "restored"))
        until(lambda: knows_later(ann), START_S, "the decision comes back from the member")
        lost = swarm.cli("charter", "migrate", node=ann)
        assert "the release small-" in lost.err
        swarm.cli("propose", "--release", "v1", "--no-compare", "--json", node=ann).json  # noqa: B018
        assert swarm.cli("charter", "migrate", "--json", node=ann).json == []
        assert member.client.verify_release(step="v1") == release
        assert member.client.read_data("facts")["total"] == len(data()[0])
        assert [row["peer_id"] for row in ann.client.bans()] == [OUTSIDER.peer_id]
        train_with(ann, member)
