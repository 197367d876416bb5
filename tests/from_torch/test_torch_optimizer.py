"""A torch optimizer keeps its parameters, groups and state, in every way of training."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from frozen_specs import mlp
from job_swarm import FedSwarm
from memory_client import InMemory
from small_network import batch
from torch import nn

from p2pnet.errors import SpecError
from p2pnet.from_torch.torch_optimizer import read_optimizer

MODEL = nn.Linear(2, 2)
WEIGHTS = list(MODEL.parameters())


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        ("Adam", {"type": "Adam"}),
        (torch.optim.AdamW, {"type": "AdamW"}),
        (torch.optim.AdamW(WEIGHTS), {"type": "AdamW"}),
        (torch.optim.SGD(WEIGHTS, 0.1, momentum=0.9), {"type": "SGD", "lr": 0.1, "momentum": 0.9}),
        (torch.optim.Adam(WEIGHTS, betas=(0.8, 0.9)), {"type": "Adam", "betas": [0.8, 0.9]}),
        (torch.optim.Adam(WEIGHTS, amsgrad=True), {"type": "Adam", "amsgrad": True}),
    ],
)
def test_settings(given: object, meant: dict[str, Any]) -> None:
    assert read_optimizer(given, MODEL).usual == meant


def test_what_hosts_cannot_do_is_refused() -> None:
    scheduled, hooked = torch.optim.SGD(WEIGHTS), torch.optim.SGD(WEIGHTS)
    torch.optim.lr_scheduler.LinearLR(scheduled)
    hooked.register_step_post_hook(lambda *_: None)
    for given, message in [
        (0.1, "float is not an optimizer: pass for example"),
        (type("Lion", (torch.optim.SGD,), {})(WEIGHTS), "Lion is not torch's"),
        (torch.optim.SGD(nn.Linear(2, 5).parameters()), r"shape \[5, 2\] that is not the model's"),
        (torch.optim.Adadelta(WEIGHTS), "cannot run Adadelta, only SGD, Adam, "),
        (scheduled, "has a learning rate scheduler"),
        (hooked, "has a hook"),
    ]:
        with pytest.raises(SpecError, match=message):
            read_optimizer(given, MODEL)


def in_groups(model: nn.Sequential) -> torch.optim.Optimizer:
    """Leaves out layer 0 and the weight of layer 4; layer 2 is slow, and biases do not decay."""
    groups: list[dict[str, Any]] = [
        {"params": model[2].parameters(), "lr": 1 / 1024, "betas": (0.8, 0.9)},
        {"params": [model[6].weight]},
        {"params": [model[4].bias, model[6].bias], "weight_decay": 0.0},
    ]
    return torch.optim.AdamW(groups, lr=1 / 64, weight_decay=0.3)


def step(model: nn.Module, optimizer: torch.optim.Optimizer, number: int, clip: float = 0) -> None:
    x, y = map(torch.from_numpy, batch(number))
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(x), y).backward()  # type: ignore[no-untyped-call]
    if clip:
        trained = [param for group in optimizer.param_groups for param in group["params"]]
        nn.utils.clip_grad_norm_(trained, clip)
    optimizer.step()


@pytest.mark.medium
@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.parametrize(("clip", "factor"), [(0.0, 1), (0.01, 2)])
async def test_groups_train_as_in_torch(tmp_path: Path, clip: float, factor: int) -> None:
    model = mlp()
    optimizer = in_groups(model)
    step(model, optimizer, 1)
    async with FedSwarm(tmp_path, "abc") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(model, optimizer=optimizer, clip_norm=clip, hosts_min=2)
        await net.train([batch(number) for number in range(2, 8)], lr=factor / 64, epochs=1)
        found = await net.state_dict()
    for group in optimizer.param_groups:
        group["lr"] *= factor
    for number in range(2, 8):
        step(model, optimizer, number, clip)
    torch.testing.assert_close(found, dict(model.state_dict()), rtol=0, atol=1e-6 if clip else 0)


@pytest.mark.medium
@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.parametrize("settings", [{"learning": "local"}, {"rounds": {"steps": 3}}], ids=str)
async def test_groups_hold_in_other_modes(tmp_path: Path, settings: dict[str, Any]) -> None:
    model = mlp()
    data = tuple(map(np.concatenate, zip(*map(batch, range(1, 25)), strict=True)))
    async with FedSwarm(tmp_path, "abc") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(model, optimizer=in_groups(model), **settings)
        await net.train(data, batch_size=8, epochs=1)
        found = await net.state_dict()
    moved = {key: float((found[key] - was).abs().max()) for key, was in model.state_dict().items()}
    assert [key for key in moved if not moved[key]] == ["0.weight", "0.bias", "4.weight"]
    assert moved["2.weight"] < moved["6.weight"] / 4
