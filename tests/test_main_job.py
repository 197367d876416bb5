"""The main job on real processes: a community trains an adapter, releases it, and answers."""

from __future__ import annotations

import json
from pathlib import Path

from scripted_model import published
from swarm import CLI_S, Node, Result, Swarm, until

QUESTION, ANSWER = "2 + 2?", "4"
LEARNED_AFTER = 10  # steps; the loss is then about 0.03


def test_a_community_trains_releases_and_answers(tmp_path: Path) -> None:
    published(tmp_path / "model", scale=4.0, layers=1)
    data = tmp_path / "conversations.jsonl"
    turns = [{"role": "user", "content": QUESTION}, {"role": "assistant", "content": ANSWER}]
    data.write_text((json.dumps({"messages": turns}) + "\n") * 20)
    with Swarm(tmp_path) as swarm:

        def run(node: Node, *args: str) -> Result:
            done = swarm.cli(*args, "--json", node=node)
            assert done.rc == 0, done
            return done

        def ask(node: Node, model: str) -> str:
            options = "--message", QUESTION, "--temperature", "0", "--tokens", "8"
            return run(node, "chat", model, *options).json["answer"]

        founder = swarm.join()
        volunteer = swarm.join(run(founder, "community", "create", "club").json["link"])
        run(founder, "import", str(tmp_path / "model"), "--name", "base")
        assert ask(founder, "base") != ANSWER

        # The job is far longer than needed, so it does not matter when the volunteer gets ready.
        events = founder.events()
        sizes = "--batch-size", "4", "--epochs", "200", "--schedule", "constant", "--rehearsal", "0"
        # Rounds of one step learn the same, however the machines share them.
        adapter = "--adapter", "r=8,lr=0.01,rounds=1"
        run(founder, "train", "base", *adapter, "--data", str(data), *sizes, "--detach")
        while volunteer.peer_id not in events.next("round_over")[1]["counted"]:
            pass
        while events.next("committed")[1]["step"] < LEARNED_AFTER:
            pass
        run(founder, "stop", "base-adapter")
        assert founder.client.network("base-adapter").status().volunteers.verified_samples > 0

        run(founder, "propose", "--release", "latest", "--of", "base-adapter")
        until(volunteer.client.releases, CLI_S, "the volunteer knows of the release")
        assert ask(volunteer, "club") == ANSWER
