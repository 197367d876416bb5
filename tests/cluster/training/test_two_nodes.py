"""The smallest swarm that shows p2pnet's purpose: two nodes train a network, and one is killed.

`make core` runs this with every feature package deleted.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from digits import BATCH, DIGITS, SEED, torch_reference
from swarm import Swarm

from p2pnet.compute.state import model_digest
from p2pnet.data.datasets import open_data, steps_of

EPOCHS = 3
STEPS = EPOCHS * steps_of(len(open_data("digits:train")[0]), BATCH, 1)


@pytest.mark.more
def test_two_nodes_train_digits_and_survive_a_kill(tmp_path: Path) -> None:
    spec = tmp_path / "digits.json"
    spec.write_text(json.dumps(DIGITS))
    with Swarm(tmp_path / "swarm") as swarm:
        survivor, victim = swarm.grow(2)

        def hosts() -> set[str]:
            return {row.host for row in survivor.client.network("digits").status().locations}

        assert swarm.cli("submit", str(spec), "--hosts-min", "2", node=survivor).rc == 0
        assert hosts() == {survivor.peer_id, victim.peer_id}
        events = survivor.events()
        training = swarm.process(
            *("train", "digits", "--data", "digits:train", "--epochs", str(EPOCHS)),
            *("--batch-size", str(BATCH), "--seed", str(SEED)),
            *("--data-dir", str(survivor.data_dir)),
        )
        events.next("committed")
        victim.kill()
        assert training.wait(120) == 0, training.describe()
        assert survivor.client.network("digits").digest() == model_digest(torch_reference(STEPS))
