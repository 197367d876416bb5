"""The command with which a refusal for lack of memory begins works as it is printed."""

from __future__ import annotations

import shlex
from pathlib import Path

from scripted_model import published
from swarm import Result, Swarm

from p2pnet.graph.memory import host_bytes
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.import_export import network_of


def advised(refused: Result) -> list[str]:
    text = refused.sentence()
    assert text.startswith("p2pnet: `p2pnet "), text
    assert text.count(". ") < 3
    assert "VNode" not in text
    return shlex.split(text.split("`")[1])[1:]


def test_the_advised_commands_work(tmp_path: Path) -> None:
    published(model := tmp_path / "my model", hidden_size=128, intermediate_size=512)
    graph, _ = network_of(open_checkpoint(model), "lm", weights="int8")
    with Swarm(tmp_path) as swarm:
        node = swarm.join("--memory", str(host_bytes(graph)))
        plan = "plan", str(model), "--adapter", "r=8"
        join, *flags = advised(swarm.cli(*plan, node=node))
        assert join == "join"
        options = "--weights", "float32", "--name", "lm", "--json"
        command = advised(swarm.cli("import", str(model), *options, node=node))
        assert swarm.cli(*command).json["weights"] == "int8"
        assert swarm.cli(*plan, node=swarm.join(*flags)).rc == 0
