"""Real processes train in DiLoCo rounds from the command line while they are killed one by one."""

from __future__ import annotations

import json
import threading
from pathlib import Path

import numpy as np
import pytest
from digits import DIGITS
from swarm import START_S, Figure, Swarm, until

from p2pnet.data.datasets import open_data

pytestmark = pytest.mark.more

ROUND, EPOCHS = 15, 8
STEPS = 360


def test_rounds_survive_kills(tmp_path: Path, figure: Figure) -> None:
    spec = tmp_path / "digits.json"
    plain = {key: value for key, value in DIGITS.items() if key != "cut_every"}
    spec.write_text(json.dumps({**plain, "rounds": {"steps": ROUND}, "check": "auto"}))
    with Swarm(tmp_path / "swarm") as swarm:
        first, second, _, fourth = swarm.grow(4)
        assert swarm.cli("submit", str(spec), "--train", second.peer_id, node=first).rc == 0
        network = second.client.network("digits")

        def kill() -> None:
            for node, step in ((fourth, 60), (first, 150)):
                until(lambda at=step: network.status().committed_step >= at, START_S, "it trains")
                node.kill()

        deaths = threading.Thread(target=kill, daemon=True)
        deaths.start()
        options = ("--data", "digits:train", "--epochs", str(EPOCHS))
        done = swarm.cli("train", "digits", *options, "--json", node=second)
        deaths.join(START_S)
        assert done.rc == 0, done
        *rows, end = done.lines
        assert [row["epoch"] for row in rows][-1] == EPOCHS
        assert (end["event"], end["steps"]) == ("done", STEPS)
        x, y = open_data("digits:test")
        accuracy = float((np.asarray(network(x)).argmax(axis=1) == y).mean())
        figure(f"{STEPS} steps in rounds of {ROUND}, two deaths: accuracy {accuracy:.3f}")
        assert accuracy > 0.9
        audit = swarm.cli("audit", "digits", "--data", "digits:train", node=second)
        assert (audit.rc, "to the bit" in audit.out) == (0, True), audit
