"""The digits network of these tests, its batches, and its plain torch reference."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from p2pnet.compute.components import init_seed
from p2pnet.data.datasets import batches, open_data
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import host_bytes
from p2pnet.graph.spec import load_spec
from p2pnet.hops.tensors import Array

STEPS = 25
BATCH = 64
SEED = 3

DIGITS: dict[str, Any] = {
    "name": "digits",
    "inputs": {"x": {"shape": [64], "dtype": "float32"}},
    "nodes": [
        {"id": "fc1", "type": "Linear", "config": {"in_features": 64, "out_features": 128}},
        {"id": "act1", "type": "ReLU"},
        {"id": "fc2", "type": "Linear", "config": {"in_features": 128, "out_features": 64}},
        {"id": "skip", "type": "Add", "inputs": ["fc2", "x"]},
        {"id": "out", "type": "Linear", "config": {"in_features": 64, "out_features": 10}},
    ],
    "loss": {"id": "loss", "type": "CrossEntropyLoss"},
    "optimizer": {"type": "Adam", "lr": 0.001},
    "learning": "chain",
    "seed": SEED,
    "cut_every": 5,
}


def memory_for(hosts: int, *graphs: CompiledGraph) -> tuple[str, str]:
    """The `--memory` option with which a network (by default digits) needs `hosts` nodes.

    Without a limit, placement would depend on round-trip times, which vary with the load.
    """
    needs = (host_bytes(graph) for graph in graphs or [load_spec(DIGITS)])
    return "--memory", str(min(needs) * 9 // 10 // (hosts - 1))


def digits_batches(steps: int = STEPS, batch_size: int = BATCH) -> list[tuple[Array, Array]]:
    """The first batches of an endless run; with 64 samples, number 23 is smaller."""
    x, y = open_data("digits:train")
    found: list[tuple[Array, Array]] = []
    epoch = 0
    while len(found) < steps:
        epoch += 1
        found += batches(x, y, batch_size, SEED, epoch)
    return found[:steps]


def tiny_dataset(directory: Path) -> str:
    """A dataset of eight samples."""
    file = directory / "few.npz"
    np.savez(file, x=np.zeros((8, 64), np.float32), y=np.arange(8))
    return f"file://{file}"


class Plain(nn.Module):
    """The same network as one torch module."""

    def __init__(self) -> None:
        super().__init__()
        for node in DIGITS["nodes"]:
            if node["type"] == "Linear":
                torch.manual_seed(init_seed(SEED, node["id"]))
                self.add_module(node["id"], nn.Linear(**node["config"]))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = torch.relu(self.get_submodule("fc1")(x))
        skipped = self.get_submodule("fc2")(hidden) + x
        output: torch.Tensor = self.get_submodule("out")(skipped)
        return output


def torch_reference(
    steps: int = STEPS, batch_size: int = BATCH, lr: float = DIGITS["optimizer"]["lr"]
) -> dict[str, Array]:
    """The weights after `steps` steps of single-threaded torch."""
    with one_thread():
        model = Plain()
        optimizer = torch.optim.Adam(model.parameters(), lr=lr)
        for x, y in digits_batches(steps, batch_size):
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(torch.from_numpy(x)), torch.from_numpy(y))
            loss.backward()  # type: ignore[no-untyped-call]
            optimizer.step()
        return {name: tensor.detach().numpy() for name, tensor in model.named_parameters()}


@contextmanager
def one_thread() -> Iterator[None]:
    """Uses one thread, like hosts: multi-threaded sums round differently."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before)
