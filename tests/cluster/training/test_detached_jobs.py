"""A detached job continues after its user leaves and the node that feeds it dies."""

from __future__ import annotations

import json
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import pytest
from digits import BATCH, DIGITS, SEED, torch_reference
from swarm import START_S, Figure, Swarm, until

from p2pnet.compute.state import model_digest
from p2pnet.data.datasets import open_data, steps_of
from p2pnet.errors import P2PNetError

EPOCHS = 6
STEPS = EPOCHS * steps_of(len(open_data("digits:train")[0]), BATCH, 1)


@pytest.mark.more
def test_job_survives_its_user_and_its_feeder(tmp_path: Path, figure: Figure) -> None:
    spec = tmp_path / "digits.json"
    spec.write_text(json.dumps(DIGITS))
    with Swarm(tmp_path / "swarm") as swarm:
        first, second, third = swarm.grow(3)

        def job() -> dict[str, object]:
            with suppress(P2PNetError):  # briefly without an orchestrator
                for row in third.client.jobs():
                    return dict(row)
            return {"state": "", "step": 0}

        data = swarm.cli("data", "register", "mine", "digits:train", "--json", node=first)
        assert len(data.json["keepers"]) == 3
        assert swarm.cli("submit", str(spec), "--train", second.peer_id, node=first).rc == 0
        options = ("--epochs", str(EPOCHS), "--batch-size", str(BATCH), "--seed", str(SEED))
        begun = swarm.cli(
            "train", "digits", "--data", "mine", *options, "--detach", "--json", node=second
        )
        assert begun.json == {"network": "digits", "steps": STEPS}
        until(lambda: job()["step"] > 10, START_S, "it trains")  # type: ignore[operator]
        assert job()["feeder"] == first.peer_id
        events = {node.peer_id: node.events() for node in (second, third)}
        times = [first.kill()]
        until(lambda: job()["state"] == "done", START_S, "another has fed the rest")
        leads = third.client.network("digits").status().orchestrator
        step = 0
        while step < STEPS:
            at, event = events[leads].next("decided")
            times.append(at)
            step = event["step"]
        longest = max(later - at for at, later in pairwise(times))
        figure(f"SIGKILL of a job's feeder: {longest:.2f} s without a step")
        assert job()["feeder"] in (second.peer_id, third.peer_id)
        (listed,) = swarm.cli("jobs", "--json", node=third).json
        assert listed["model_digest"] == model_digest(torch_reference(STEPS))
        attached = swarm.cli("attach", "digits", "--json", node=third).lines
        assert attached[-1]["model_digest"] == listed["model_digest"]
