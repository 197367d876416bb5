"""One rank of torch's DistributedDataParallel over gloo.

    python -m benchmarks.peers.torch_ddp RANK PROCESSES FILE

FILE is the rendezvous. All ranks must receive the same commands.
"""

from __future__ import annotations

import sys
import time
from typing import Any

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.peers import control
from benchmarks.peers.language import CONTEXT, VOCABULARY, Language
from benchmarks.peers.torch_alone import batch_of, modules_of


def train(samples: int, steps: int, chain: dict[str, Any] | None = None) -> dict[str, Any]:
    """Times steps on this rank's share of each batch.

    The model is the MLP that `chain` describes, or else the transformer of `language`.
    """
    share = samples // distributed.get_world_size()
    model: nn.Module
    if chain is None:
        model, measure = Language(), nn.CrossEntropyLoss()
        x, y = torch.randint(0, VOCABULARY, (2, share, CONTEXT))
    else:
        model, measure = nn.Sequential(*modules_of(**chain)), nn.MSELoss()
        x, y = batch_of(chain["width"], share)
    model = DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)

    def step() -> None:
        optimizer.zero_grad()
        found = model(x)
        loss = measure(found.flatten(0, -2), y if chain else y.flatten())
        loss.backward()
        float(loss.detach())
        optimizer.step()

    for _ in range(3):
        step()
    began = time.perf_counter()
    for _ in range(steps):
        step()
    return {"took_s": time.perf_counter() - began}


def main(rank: str, processes: str, file: str) -> None:
    """Executes commands until stdin closes."""
    torch.set_num_threads(1)
    distributed.init_process_group(
        "gloo", init_method=f"file://{file}", rank=int(rank), world_size=int(processes)
    )
    while command := control.listen():
        assert command.pop("do") == "train"
        control.write_reply(**train(**command))


if __name__ == "__main__":
    main(*sys.argv[1:])
