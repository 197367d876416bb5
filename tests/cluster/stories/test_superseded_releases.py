"""A trusted node keeps superseded releases as their adapters, and they still have their weights."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
from chat_requests import TALK
from scripted_model import published
from swarm import START_S, Result, Swarm, until

pytestmark = pytest.mark.more


def test_superseded_releases_share_their_base(tmp_path: Path) -> None:
    published(tmp_path / "model", scale=4.0)
    data = tmp_path / "conversations.jsonl"
    data.write_text((json.dumps({"messages": TALK}) + "\n") * 8)
    with Swarm(tmp_path) as swarm:
        node = swarm.join()
        blobs = node.data_dir / "blobs"

        def govern(*args: str) -> Result:
            done = swarm.cli(*args, node=node)
            assert done.rc == 0, done.err
            return done

        def check(number: int) -> None:
            path = tmp_path / f"v{number}"
            weights = node.client.network(f"club@v{number}").export(path, merge=True)
            assert weights.model_digest == digests[number - 1]

        def only_deltas() -> list[Path]:
            return [d for d in blobs.glob("*.delta") if not (blobs / d.name[:64]).exists()]

        govern("community", "create", "club")
        govern("import", str(tmp_path / "model"), "--name", "lm")
        one_step = "--data", str(data), "--epochs", "1", "--rehearsal", "0"
        for base, name in (("lm", "first"), ("club", "second"), ("club", "third")):
            govern("train", base, "--adapter", "r=2,lr=0.01", "--name", name, *one_step)
            govern("propose", "--release", "latest", "--of", name, "--no-compare")
        digests = [row["digest"] for row in govern("releases", "--json").json]
        assert len(set(digests)) == 3
        layers = json.loads((tmp_path / "model" / "config.json").read_text())["num_hidden_layers"]

        node.end()
        for file in blobs.iterdir():
            os.utime(file, (0, 0))  # as if written long ago
        node = swarm.join(data_dir=node.data_dir)
        until(lambda: len(list(blobs.glob("*.delta"))) % 3 == 0 < len(only_deltas()), START_S, "v1")
        each = len(list(blobs.glob("*.delta"))) // 3
        assert each >= layers
        # v2 is the base of the network that v3 was trained in, which stays in full.
        until(lambda: len(only_deltas()) == each, START_S, "v1 has only its adapter")
        govern("propose", "--release", "v1", "--no-compare")
        check(1)
        govern("prune", "v3")
        check(2)
        govern("chat", "club", "--message", "Hello", "--tokens", "1")
        node.end()
        govern("purge", "--yes")
        assert not node.data_dir.exists()
