"""Volunteers whose clocks are half a day off join a community and train."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from chat_requests import TALK
from scripted_model import published
from swarm import LOOPBACK, START_S, Swarm, until

pytestmark = pytest.mark.more

WITH_WRONG_CLOCK = """
import runpy, sys, time
off_ns, time_ns = int(sys.argv.pop(1)) * 3600 * 10**9, time.time_ns
time.time_ns = lambda: time_ns() + off_ns  # not time.time, which gRPC compares with libc's
runpy.run_module("p2pnet", run_name="__main__")
"""


@pytest.mark.parametrize("hours", [-12, pytest.param(12, marks=pytest.mark.release)])
def test_a_volunteer_uses_the_time_of_the_trusted_nodes(tmp_path: Path, hours: int) -> None:
    published(tmp_path / "model", scale=4.0)
    data = tmp_path / "conversations.jsonl"
    data.write_text((json.dumps({"messages": TALK}) + "\n") * 8)
    with Swarm(tmp_path) as swarm:
        founder = swarm.join()
        link = founder.client.create_community("club")["link"]
        p2pnet, home = (sys.executable, "-c", WITH_WRONG_CLOCK, str(hours)), tmp_path / "volunteer"
        options = "--data-dir", str(home), "--json"
        process = swarm.start(
            [*p2pnet, "join", link, *options, "--listen", LOOPBACK, "--until-eof"]
        )
        volunteer = swarm.up(process, home, 0.0)
        told = f"12 h 0 min {'behind' if hours < 0 else 'ahead of'} the trusted nodes', so this"
        until(lambda: told in process.err, START_S, "it says that it corrects its time")

        job = "train", "lm", "--data", str(data), "--epochs", "100000", "--detach"
        # With planned rounds, a single volunteer would stay idle.
        model = "import", str(tmp_path / "model"), "--name", "lm", "--train", "*", "--rounds", "10"
        for command in (model, job):
            assert (done := swarm.cli(*command, node=founder)).rc == 0, done.err

        def share() -> float:
            return (swarm.cli("status", *options).json["share"] or {}).get("share", 0)

        until(share, 3 * START_S, "its updates count")
        # `doctor` imports torch, and should not compete with the job for that.
        assert swarm.cli("stop", "lm", node=founder).rc == 0
        doctor = swarm.start([*p2pnet, "doctor", "--data-dir", str(volunteer.data_dir)])
        assert doctor.wait() == 0
        assert any(told in line for line in iter(doctor.next_line, None))
