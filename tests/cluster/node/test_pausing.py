"""When owners pause their nodes, VNodes migrate and training continues."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta
from pathlib import Path

import pytest
from digits import DIGITS, digits_batches, memory_for
from swarm import START_S, Figure, Node, Result, Swarm, until

PAUSED_AT, RESUMED_AT = 8, 17  # steps


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    """Four nodes, any three of which can hold the digits network."""
    with Swarm(tmp_path_factory.mktemp("pausing")) as swarm:
        swarm.grow(4, *memory_for(3))
        yield swarm


def paused(swarm: Swarm) -> list[str]:
    """The paused nodes, as another node sees them."""
    rows = swarm.nodes[0].client.members()
    return [row["peer_id"] for row in rows if row["capabilities"]["paused"]]


@pytest.mark.more
def test_pausing_hosts_does_not_change_training(
    swarm: Swarm, reference_digest: str, figure: Figure
) -> None:
    """The second node can pause only because the first has resumed."""
    network = swarm.nodes[0].client.submit(DIGITS)

    def hosting() -> list[Node]:
        hosts = [row["peer_id"] for row in network.locate()]
        return [node for node in swarm.nodes[1:] if node.peer_id in hosts]

    def pause(node: Node) -> tuple[Result, float]:
        began = time.monotonic()
        return swarm.cli("pause", "--json", node=node), time.monotonic() - began

    first = hosting()[0]
    with ThreadPoolExecutor(1) as pool:
        for number, (x, y) in enumerate(digits_batches()):
            if number == PAUSED_AT:
                pausing = pool.submit(pause, first)
            if number == RESUMED_AT:
                done, seconds = pausing.result()
                assert (done.rc, done.err, done.json["left"]) == (0, "", 0)
                assert done.json["moved"] > 0
                figure(f"everything moved {seconds:.1f} s after `p2pnet pause` began")
                assert first not in hosting()
                until(lambda: paused(swarm) == [first.peer_id], START_S, "others see the pause")
                assert swarm.cli("resume", node=first).rc == 0
                until(lambda: not paused(swarm), START_S, "others see its end")
                seen = {row["peer_id"]: row for row in swarm.nodes[0].client.members()}
                assert seen[first.peer_id]["capabilities"]["memory_used_bytes"] == 0
                second = next(node for node in hosting() if node is not first)
                pausing = pool.submit(pause, second)
            network.train_step(x, y)
        assert pausing.result()[0].json["left"] == 0
    network.finish()
    assert network.digest() == reference_digest
    assert first in hosting()
    assert second not in hosting()
    assert swarm.cli("resume", node=second).out == "The node accepts VNodes again.\n"


@pytest.mark.more
def test_node_hosts_only_within_its_hours(swarm: Swarm, tmp_path: Path) -> None:
    now = datetime.now()
    hours = f"{now + timedelta(hours=2):%H:%M}-{now + timedelta(hours=3):%H:%M}"
    node = swarm.join("--hours", hours, data_dir=tmp_path / "n")
    event = node.process.next_event("paused")
    assert event["reason"] == f"it contributes only at {hours}"
    assert "paused" in swarm.cli("members", node=node).out
    assert swarm.cli("resume", node=node).rc == 0  # the owner overrides the schedule
    node.process.next_event("resumed")
    node.leave()


@pytest.mark.more
def test_pause_outlasts_a_restart(swarm: Swarm, tmp_path: Path) -> None:
    node = swarm.join(data_dir=tmp_path / "n")
    assert swarm.cli("pause", "--for", "2h", node=node).rc == 0
    node.process.next_event("paused")
    node.leave()
    node = swarm.join(data_dir=tmp_path / "n")
    assert "its owner has paused it for another" in node.process.next_event("paused")["reason"]
    assert "paused" in swarm.cli("members", node=node).out
    assert swarm.cli("resume", node=node).rc == 0
    node.process.next_event("resumed")
    assert not (node.data_dir / "pause").exists()
    node.leave()
