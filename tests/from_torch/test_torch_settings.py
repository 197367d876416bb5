"""`submit` accepts torch's losses, and can be repeated with `exist_ok`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from memory_client import InMemory
from memory_swarm import MemorySwarm
from small_network import SMALL, batch
from torch import nn

from p2pnet.errors import UsageError
from p2pnet.from_torch.torch_settings import described_loss
from p2pnet.orchestrator.placement import plan_requests


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        ("MSELoss", {"type": "MSELoss"}),
        ({"type": "MSELoss", "reduction": "mean"}, {"type": "MSELoss", "reduction": "mean"}),
        (nn.CrossEntropyLoss, {"type": "CrossEntropyLoss"}),
        (nn.CrossEntropyLoss(), {"type": "CrossEntropyLoss"}),
        (
            nn.CrossEntropyLoss(label_smoothing=0.1),
            {"type": "CrossEntropyLoss", "label_smoothing": 0.1},
        ),
        (
            nn.CrossEntropyLoss(weight=torch.tensor([0.5, 2.0]), ignore_index=0),
            {"type": "CrossEntropyLoss", "weight": [0.5, 2.0], "ignore_index": 0},
        ),
        (nn.MSELoss(reduction="sum"), {"type": "MSELoss", "reduction": "sum"}),
    ],
)
def test_losses(given: object, meant: dict[str, Any]) -> None:
    assert described_loss(given) == meant


@pytest.mark.runs_on("virtual asyncio")
async def test_rerun_program_continues_training(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(6, 3))
    async with MemorySwarm(tmp_path, "abc") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(
            model, name="mine", loss=nn.CrossEntropyLoss(), optimizer="Adam", exist_ok=True
        )
        assert (await net.graph()).optimizer.config["lr"] == 1e-3
        await net.train([batch(1)])
        with pytest.raises(UsageError, match=r"exists already .*\(`p2pnet train mine`"):
            await client.submit(model, name="mine")
        again = await client.submit(nn.Sequential(nn.Linear(6, 3)), name="mine", exist_ok=True)
        assert again.info.network_id == net.info.network_id
        assert (await again.status()).committed_step == 1
        with pytest.raises(UsageError, match="another network is named 'mine'"):
            await client.submit({**SMALL, "name": "mine"}, exist_ok=True)


@pytest.mark.runs_on("virtual asyncio")
async def test_open_settings_are_chosen_for_the_swarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    planned = {"predicted": {"pipelined": {"micro_batches": 4}}}
    monkeypatch.setattr(plan_requests, "plan_json", lambda *about, **more: planned)
    async with MemorySwarm(tmp_path, "abc") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit({**SMALL, "name": "open"})
        assert (await net.graph()).micro_batches == 4
        submitted = await client.submit({**SMALL, "name": "said", "micro_batches": 1})
        assert (await submitted.graph()).micro_batches == 1
        planned.clear()
        planned["batch_max"] = 16  # memory allows no larger batch
        little = await client.submit({**SMALL, "name": "little"})
        assert (await little.graph()).batch_max == 16
        submitted = await client.submit({**SMALL, "name": "said-too", "batch_max": 64})
        assert (await submitted.graph()).batch_max == 64
        planned.clear()  # by now the swarm has room for any batch
        again = await client.submit({**SMALL, "name": "open"}, exist_ok=True)
        assert again.info.network_id == net.info.network_id
