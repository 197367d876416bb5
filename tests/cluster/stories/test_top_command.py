"""`p2pnet top` on a running node: its JSON, and a kill as seen in the terminal."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest
from digits import DIGITS, digits_batches, memory_for
from swarm import START_S, STOP_S, Figure, Swarm, until
from terminal import Terminal

STEPS = 5


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with Swarm(tmp_path_factory.mktemp("top")) as swarm:
        swarm.grow(4, *memory_for(3))
        network = swarm.nodes[1].client.submit(DIGITS)
        for x, y in digits_batches(STEPS):
            network.train_step(x, y)
        network.finish()
        yield swarm


@pytest.mark.more
def test_json_has_the_whole_view(shared_swarm: Swarm) -> None:
    trained = shared_swarm.nodes[1].client.submit({**DIGITS, "name": "seen"})
    for x, y in digits_batches(STEPS):
        trained.train_step(x, y)
    trained.finish()

    def whole() -> Any:
        """None if some member did not answer in time, as can happen under load."""
        done = shared_swarm.cli("top", "--json", node=shared_swarm.nodes[0])
        return None if done.err else done.json

    reported = until(whole, START_S, "all networks answer")
    assert reported["members"][0]["peer_id"] == shared_swarm.nodes[0].peer_id
    (network,) = (row for row in reported["networks"] if row["name"] == "seen")
    assert network["committed_step"] == STEPS
    assert [row["step"] for row in network["steps"]] == list(range(1, STEPS + 1))
    assert {row["peer_id"] for row in network["vnodes"]} <= {n.peer_id for n in shared_swarm.nodes}
    assert any(event["event"] == "placed" for event in reported["events"])
    done = [
        shared_swarm.cli("top", "--json", node=node).json["today"]["steps"]
        for node in shared_swarm.up_nodes
    ]
    assert sum(done) >= STEPS
    trained.cancel()


def test_top_reports_what_is_missing(shared_swarm: Swarm) -> None:
    nobody = str(shared_swarm.directory / "nobody")
    assert "no node is running" in shared_swarm.cli("top", "--data-dir", nobody).sentence()
    assert "use --json" in shared_swarm.cli("top", node=shared_swarm.nodes[0]).sentence()


@pytest.mark.more
def test_terminal_shows_a_kill(swarm: Swarm, figure: Figure) -> None:
    data_dir = str(swarm.nodes[0].data_dir)
    size = (120, 80)  # relocations add many events after the kill's
    window = Terminal(swarm.directory, "top", "--data-dir", data_dir, size=size, NO_COLOR="1")
    try:
        window.shows(f"digits  ready, step {STEPS}  loss 2.")
        victim = swarm.nodes[-1]
        at = victim.kill()
        window.shows(f"{victim.peer_id[-8:]} has failed")
        figure(f"top shows a kill after {time.monotonic() - at:.2f} s")
        assert window.colours == {"default"}
        window.process.send_signal(signal.SIGTERM)
        assert window.process.wait(STOP_S) == 0
        assert window.echoes
        assert b"\x1b[?1049l" in window.raw  # it has left the alternate screen
    finally:
        window.close()
