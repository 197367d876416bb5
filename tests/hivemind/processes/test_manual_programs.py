"""The programs in docs/swarm/hivemind.md work as described, with stock hivemind."""

from __future__ import annotations

import re
import sys

import pytest
import torch
from manual import ROOT, blocks
from swarm import run
from world import World, preloaded_fork_server

PAGE = ROOT / "docs/swarm/hivemind.md"


@pytest.mark.more
def test_an_expert_is_trained_and_its_weights_are_moved(world: World) -> None:
    spec, _ = blocks(PAGE, "yaml")
    train, move = blocks(PAGE, "python")
    folder = world.directory
    (folder / "ffn.yaml").write_text(spec)
    (folder / "train.py").write_text(train)
    (folder / "move.py").write_text(move)

    node = world.node()
    gateway = world.gateway(node)
    assert world.swarm.cli("submit", str(folder / "ffn.yaml"), node=node).rc == 0
    client = world.stock(gateway.addrs)
    client.until_found("ffn.0")
    command = [sys.executable, str(folder / "train.py"), *gateway.addrs]
    done = run(command, world.swarm.env, server=preloaded_fork_server())
    losses = [float(loss) for loss in re.findall(r"^\d ([\d.]+)$", done.out, flags=re.MULTILINE)]
    assert len(losses) == 5, done
    assert losses[-1] < losses[0]

    # The checkpoint that a hivemind server writes for such an expert.
    names: dict[str, type[torch.nn.Module]] = {}
    exec(move.partition("model = ")[0], names)
    weights = {"module": names["Feedforward"]().state_dict()}
    torch.save(weights, folder / "checkpoint_last.pt")
    command = [sys.executable, str(folder / "move.py"), str(folder / "checkpoint_last.pt")]
    env = {**world.swarm.env, "P2PNET_DATA_DIR": str(node.data_dir)}
    moved = run(command, env, server=preloaded_fork_server())
    assert moved.rc == 0, moved
    client.until_found("ffn.7")
