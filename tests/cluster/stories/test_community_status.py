"""On real nodes, a volunteer sees what it costs and contributes, and keeps its release offline."""

from __future__ import annotations

import json
import re
import signal
from pathlib import Path

import pytest
from chat_requests import CHAT as OPTIONS
from chat_requests import TALK, ask_api
from scripted_model import published
from swarm import LOOPBACK, START_S, Result, Swarm, until

pytestmark = pytest.mark.more

CHAT = ("chat", "club", *OPTIONS)


def test_a_volunteer_follows_its_community_through_an_outage(tmp_path: Path) -> None:
    published(tmp_path / "model", scale=4.0)
    data = tmp_path / "conversations.jsonl"
    data.write_text((json.dumps({"messages": TALK}) + "\n") * 8)
    with Swarm(tmp_path) as swarm:
        founder = swarm.join("--name", "attic")
        home = ("--data-dir", str(tmp_path / "volunteer"))

        def govern(*args: str) -> Result:
            done = swarm.cli(*args, node=founder)
            assert done.rc == 0, done.err
            return done

        def ask(*args: str) -> Result:
            return swarm.cli(*args, *home)

        def logged(pattern: str) -> None:
            lines = iter(volunteer.next_line, None)
            assert any(re.search(pattern, line) for line in lines), volunteer.describe()

        assert swarm.cli("status", node=founder).rc == 2, "outside a community it needs a name"
        link = govern("community", "create", "club", "--json").json["link"]
        govern("import", str(tmp_path / "model"), "--name", "lm", "--train", "*")
        volunteer = swarm.process(
            "join", link, *home, "--name", "garage", "--listen", LOOPBACK, "--until-eof"
        )
        logged(r"Cost: training lm takes a download of [\d.]+ .iB.* of disk and .* of memory")
        logged("Job: no job is running")
        logged("Traffic: .* this month")

        job = ("train", "lm", "--data", str(data), "--epochs", "100000", "--batch-size", "8")
        assert "Keep this node running" in govern(*job, "--detach").out
        logged(r"Job: lm: step \d+ of 100,000")
        until(lambda: founder.client.jobs()[0]["seconds_left"], START_S, "the time left is known")
        until(lambda: founder.client.network("lm").status().committed_step, START_S, "a commit")
        for command in (("status",), ("status", "club"), ("jobs",), ("status", "lm")):
            assert re.search(r"about .* left", shown := ask(*command).out), command
        assert "(garage, you)" in shown
        govern("stop", "lm")
        logged("Job: no job is running; the last one, lm, was stopped")
        govern("propose", "--release", "latest", "--of", "lm")
        logged("Release: v1, lm-")
        assert re.search(r"attic \(…\w+, you\)  [1-9]", govern("credits").out)
        assert ask("credits", "club", "--json").json == govern("credits", "--json").json
        assert govern("status", "--json").json["share"]["share"] > 0
        answer = ask(*CHAT).json

        # A second Ctrl-C, while the orchestrator cannot answer, leaves the job running.
        training = swarm.process(*job, "--again", "--data-dir", str(founder.data_dir))
        until(lambda: founder.client.jobs()[0]["state"] == "running", START_S, "it has begun")
        founder.process.signal(signal.SIGSTOP)
        training.signal(signal.SIGINT)
        until(lambda: "resume" in training.describe(), START_S, "it tries to stop the job")
        training.signal(signal.SIGINT)
        assert training.wait() == 130
        assert "may still be running: `p2pnet stop lm`" in training.describe()

        founder.kill()
        assert ask(*CHAT).json == answer, "before the failure is noticed"
        logged("Job: the trusted nodes are offline")
        assert ask("status", "--json").json["state"] == "offline"
        assert "the trusted nodes of club are offline" in ask("jobs").sentence()
        volunteer.signal(signal.SIGTERM)
        assert volunteer.wait() == 0
        assert "Traceback" not in volunteer.err
        back = swarm.join("--api", "127.0.0.1:0", data_dir=tmp_path / "volunteer")
        restarted = ask(*CHAT)
        assert (restarted.json, "runs on this machine" in restarted.err) == (answer, True)
        url = f"{back.ready['api']}/v1"
        assert [row["id"] for row in ask_api(url, "/models")["data"]] == ["club"]
        body = {"model": "club", "messages": TALK[:1], "temperature": 0, "max_tokens": 8}
        (choice,) = ask_api(url, "/chat/completions", body)["choices"]
        assert choice["message"]["content"] == answer["answer"]

        assert ask("pause").rc == 0
        assert ask(*CHAT).json == answer
