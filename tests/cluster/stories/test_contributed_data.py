"""A member contributes conversations; a governor reads them, lists them, and trains on the mix."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from scripted_model import published
from swarm import START_S, Swarm, until

from p2pnet.errors import UsageError


@pytest.mark.more
def test_contribute_review_and_train(tmp_path: Path) -> None:
    published(tmp_path / "model")
    roles, chats = ("user", "assistant"), tmp_path / "chats.jsonl"
    turns = [zip(roles, (f"fox {number}", "dog"), strict=True) for number in range(8)]
    rows = [{"messages": [{"role": r, "content": text} for r, text in turn]} for turn in turns]
    chats.write_text("\n".join(map(json.dumps, rows)))
    with Swarm(tmp_path) as swarm:
        founder = swarm.join()
        assert swarm.cli("train", "base", node=founder).rc == 2
        member = swarm.join(founder.client.create_community("club")["link"], "--memory", "0")
        founder.client.import_model(tmp_path / "model", name="base", context=64)

        said = swarm.cli("data", "register", str(chats), "--name", "facts", node=member).out
        facts = member.client.dataset("facts")
        assert "The governors and trusted nodes of" in said
        assert f"p2pnet propose --add-data {facts['dataset_id']}" in said
        assert facts["keepers"] == [founder.peer_id]
        assert not list(member.data_dir.glob("blobs/*"))
        assert "user: | fox 7" in swarm.cli("data", "read", "facts[7:]", node=founder).out

        train = "train", "base", "--adapter", "r=2", "--batch-size", "4", "--json"
        refused = swarm.cli(*train, "--data", "facts", node=founder)
        assert (refused.rc, "propose --add-data" in refused.err) == (1, True)
        table = np.eye(64, dtype=np.float32), np.arange(64) % 10
        member.client.register_data("table", table)
        with pytest.raises(UsageError, match="propose --add-data"):  # also without rounds
            founder.client.submit("digits").train("table")
        founder.client.propose(add_data="table")
        with pytest.raises(UsageError, match="table has numbers, but base-adapter is a language"):
            founder.client.network("base-adapter").train()
        change = "--add-data", "facts#weight=2", "--remove-data", "table"
        assert swarm.cli("propose", *change, node=founder).rc == 0
        until(lambda: member.client.dataset("facts")["in_mix"], START_S, "the member knows it")
        assert "in the mix with weight 2" in swarm.cli("data", "list", node=member).out
        assert "--remove-data" in swarm.cli("data", "drop", "facts", node=founder).sentence()

        trained = swarm.cli(*train, "--epochs", "1", "--validate", str(chats), node=founder)
        assert "training on the mix of club: facts#weight=2" in trained.err
        assert "facts with weight 2: " in trained.err
        assert "(a job's samples)" in swarm.cli("data", "list", "--all", node=founder).out
        assert trained.lines[-1]["steps"] == 2 * len(rows) // 4
        assert any(line.get("event") == "validated" for line in trained.lines)

        founder.client.propose(release="latest", of="base-adapter", compare=False)
        founder.client.propose(remove_data="facts")
        until(lambda: not member.client.dataset("facts")["in_mix"], START_S, "the member knows it")
        said = swarm.cli("data", "drop", "facts", node=member).out
        assert "They also delete 2 datasets that jobs made from it" in said  # with the rehearsal
        assert "club@v1, base-adapter learned from it" in said
        rows = member.client.datasets(internal=True)
        assert not [row for row in rows if facts["dataset_id"] in row["source"]]
