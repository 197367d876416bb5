"""Operator graphs recover, are verified, and train in rounds and locally like any other VNode."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from job_swarm import FedSwarm
from memory_client import InMemory
from memory_swarm import MemorySwarm
from own_code import VAE, FocalLoss, classifier, evidence_loss
from torch import nn

from p2pnet.hops.tensors import Array

pytestmark = [pytest.mark.more, pytest.mark.runs_on("virtual asyncio")]

X = np.random.default_rng(0).standard_normal((96, 6)).astype(np.float32)
LABELS = X[:, :3].argmax(1)
CASES: dict[str, tuple[Any, Any, Array]] = {
    "VAE": (VAE, evidence_loss, X),
    "focal": (classifier, FocalLoss(), LABELS),
}


def options(name: str, /, **settings: Any) -> dict[str, Any]:
    make, loss, _ = CASES[name]
    torch.manual_seed(0)
    return {"model": make(), "loss": loss, "optimizer": {"type": "Adam", "lr": 0.02}, **settings}


def batches(name: str) -> list[tuple[Array, Array]]:
    return list(zip(np.split(X, 8), np.split(CASES[name][2], 8), strict=True))


@pytest.mark.parametrize("name", CASES)
async def test_killed_host_or_verification_changes_no_weight(tmp_path: Path, name: str) -> None:
    async with MemorySwarm(tmp_path, "abcde") as swarm, InMemory(swarm, tmp_path) as client:
        calm = await client.submit(**options(name, name="calm"))
        untrained = await calm.digest()
        await calm.train(batches(name))
        verified = await client.submit(**options(name, name="verified", check="all"))
        await verified.train(batches(name))
        digest = await calm.digest()
        assert await verified.digest() == digest != untrained

        first = swarm["a"].peer_id
        net = await client.submit(**options(name, name="hit", hosts_min=3, cut_every=3))
        graph, status = await net.graph(), await net.status()
        graphs = {node.id for node in graph.nodes if node.type == "OperatorGraph"}
        victim = next(at.host for at in status.locations if at.vnode in graphs and at.host != first)

        def with_a_death() -> Any:
            for step, batch in enumerate(batches(name)):
                if step == 5:
                    swarm.kill(victim)
                yield batch

        await net.train(with_a_death())
        assert victim not in {at.host for at in (await net.status()).locations}
        assert await net.digest() == digest

        model: nn.Module = CASES[name][0]().eval()
        model.load_state_dict(await net.state_dict(), strict=True)
        with torch.no_grad():
            x = torch.from_numpy(X)
            torch.testing.assert_close(await net(x), model(x))


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("VAE", {"rounds": {"steps": 4}, "check": "all"}),
        ("focal", {"rounds": {"steps": 4}}),
        ("VAE", {"learning": "local", "blocks": ["encoder", "decoder"]}),
        ("focal", {"learning": "local", "blocks": ["0", "2"]}),
    ],
)
async def test_it_learns_in_rounds_and_locally(
    tmp_path: Path, name: str, settings: dict[str, Any]
) -> None:
    async with FedSwarm(tmp_path, "abc") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(**options(name, name="n", **settings))
        data = X, CASES[name][2]
        before = await net.evaluate(data)
        await net.train(data, epochs=6, batch_size=12)
        after = await net.evaluate(data)
        assert not swarm.emitted("condemned")
        assert after["loss"] < 0.97 * before["loss"]
        assert (after["accuracy"] is None) == (name == "VAE")
        if "blocks" in settings:
            assert sorted({node.group for node in (await net.graph()).nodes}) == sorted(
                settings["blocks"]
            )
        CASES[name][0]().load_state_dict(await net.state_dict(), strict=True)


class Centered(nn.Linear):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x - x.mean(0))


async def test_concurrent_requests_do_not_affect_each_other(tmp_path: Path) -> None:
    model, requests = Centered(6, 3), torch.from_numpy(X).split(4)
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(model, name="n", input_shape=(6,))
        compute = swarm["a"].host.compute
        run = compute.run

        async def slowly(*args: Any, **options: Any) -> Any:  # so that requests queue up
            await asyncio.sleep(0.1)
            return await run(*args, **options)

        compute.run = slowly
        outputs = await asyncio.gather(*map(net, requests))
    with torch.no_grad():
        torch.testing.assert_close(outputs, [model(x) for x in requests])
