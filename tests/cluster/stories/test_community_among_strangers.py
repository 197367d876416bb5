"""R30 on six real processes: three trusted nodes and three volunteers, one of whom cheats.

The cheat is quarantined, and again under a new key. One trusted node dies, then the majority, and
one proposal revives the community.
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from digits import DIGITS
from swarm import START_S, Node, Swarm, until

from p2pnet.data.datasets import open_data

pytestmark = pytest.mark.more

CHEATS = "--false-updates", "with-standing"
ROUND = 5


def standings(node: Node) -> dict[str, str]:
    peers = node.client.network("digits").status().volunteers.peers
    return {row.peer_id: row.standing for row in peers}


def step(node: Node) -> int:
    return int(node.client.network("digits").status().committed_step)


def wait_for_rounds(node: Node) -> int:
    wanted = step(node) + 2 * ROUND
    until(lambda: step(node) >= wanted, START_S, "two more rounds end")
    return wanted


@pytest.mark.release  # in CI, R30 is simulated, and the demo has a cheater on real processes
def test_r30_on_processes(tmp_path: Path) -> None:
    spec = tmp_path / "digits.json"
    plain = {key: value for key, value in DIGITS.items() if key != "cut_every"}
    spec.write_text(json.dumps({**plain, "rounds": {"steps": ROUND}}))
    with Swarm(tmp_path / "swarm") as swarm:
        founder = swarm.join()
        governor = founder.client
        link = governor.create_community("club", private=False)["link"]
        second, third, *honest = (swarm.join(link) for _ in range(4))
        cheat = swarm.join(link, *CHEATS)
        swarm.wait_until_all_see_all()
        governor.propose(add_trusted=[second.peer_id, third.peer_id])
        trusted = {node.peer_id for node in (founder, second, third)}
        assert swarm.cli("submit", str(spec), node=founder).rc == 0
        governor.network("digits").begin_job("digits:train", epochs=10_000, batch_size=96)

        until(
            lambda: standings(founder).get(cheat.peer_id) == "quarantined", START_S, "it is caught"
        )
        cheat.kill()
        again = swarm.join(link, *CHEATS)
        until(lambda: standings(founder).get(again.peer_id) == "quarantined", START_S, "again")
        release = governor.propose(release="latest", of="digits")["changes"]["release"]["would_be"]
        x, _ = open_data("digits:test")
        answer = np.asarray(governor.network("club")(x[:8]))
        for name in ("digits", "club"):
            network = governor.network(name)
            assert {row["peer_id"] for row in network.locate()} <= trusted
            assert {*network.info.log_replicas} == trusted

        second.kill()
        before = wait_for_rounds(founder)
        third.kill()
        until(lambda: third.peer_id not in founder.alive(), START_S, "the death is noticed")
        heir, volunteer = honest
        governor.propose(add_trusted=[heir.peer_id], remove_trusted=[second.peer_id, third.peer_id])
        assert step(founder) >= before
        wait_for_rounds(founder)

        assert volunteer.client.network("club").digest() == release["model_digest"]
        assert np.array_equal(np.asarray(volunteer.client.network("club")(x[:8])), answer)
        until(lambda: standings(founder)[volunteer.peer_id] == "standing", START_S, "it trains")
        quarantined = {row["peer_id"] for row in governor.network("digits").quarantined()}
        assert quarantined == {cheat.peer_id, again.peer_id}
