"""Real nodes that round differently (one and two threads) verify each other."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from digits import DIGITS, digits_batches, torch_reference
from swarm import Swarm

STEPS = 10


@pytest.mark.more
def test_nodes_with_one_and_two_threads_verify_each_other(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        (one,), (two,) = swarm.grow(1, "--threads", "1"), swarm.grow(1, "--threads", "2")
        network = one.client.submit({**DIGITS, "name": "unlike", "check": "all"})
        for x, y in digits_batches(STEPS):
            network.train_step(x, y)
        network.finish()
        assert {row["peer_id"] for row in network.locate()} == {one.peer_id, two.peer_id}
        output = swarm.cli("events", "--json", "--network", "unlike", node=one).lines
        repeated = {event["step"] for event in output if event.get("within_rounding")}
        assert repeated == set(range(1, STEPS + 1))
        assert not [event for event in output if event["event"] == "disputed"]
        weights = network.weights()
        for name, right in torch_reference(STEPS).items():
            np.testing.assert_allclose(weights[name], right, atol=1e-4, err_msg=name)
