"""One of two hivemind peers that train a transformer with local updates and parameter averaging.

    python -m benchmarks.peers.hivemind_rounds ADDRESS [ADDR]

ADDRESS is this process's IP address, ADDR the first peer's multiaddr. Both must receive the same
commands.
"""

from __future__ import annotations

import sys
import time
from functools import partial
from typing import Any

import hivemind
import torch
from hivemind.compression import Float16Compression
from torch.nn import functional as F

from benchmarks.peers import control
from benchmarks.peers.language import CONTEXT, VOCABULARY, Language

# Matchmaking takes this long in every round; hivemind recommends at least three seconds.
MATCHMAKING_S, TIMEOUT_S = 3.0, 120.0


def train(dht: hivemind.DHT, samples: int, steps: int) -> dict[str, Any]:
    """Runs one round on half of the batch; returns samples per second after the first step.

    Averaging runs in the foreground. In the background, a step would still wait for it, and
    hivemind would count that time as completed steps.
    """
    model = Language()
    x, y = torch.randint(0, VOCABULARY, (2, samples // 2, CONTEXT))
    optimizer = hivemind.Optimizer(
        dht=dht,
        run_id="text",
        use_local_updates=True,
        target_batch_size=samples * steps,
        batch_size_per_step=samples // 2,
        optimizer=partial(torch.optim.AdamW, lr=1e-3),
        params=model.parameters(),
        matchmaking_time=MATCHMAKING_S,
        delay_state_averaging=False,
        averaging_timeout=TIMEOUT_S,
        state_averaging_compression=Float16Compression(),
        averager_opts={"request_timeout": MATCHMAKING_S / 2},
    )
    began, done = 0.0, 0
    try:
        while not optimizer.local_epoch:
            optimizer.zero_grad()
            F.cross_entropy(model(x).flatten(0, 1), y.flatten()).backward()
            optimizer.step()
            began, done = began or time.perf_counter(), done + 1
        return {"per_second": (done - 1) * len(x) / (time.perf_counter() - began)}
    finally:
        optimizer.shutdown()


def main(address: str, *others: str) -> None:
    """Executes commands until stdin closes."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    dht = hivemind.DHT(
        initial_peers=others,
        host_maddrs=[f"/ip4/{address}/tcp/0"],
        auto_nat=False,
        nat_port_map=False,
        use_relay=False,
        start=True,
    )
    try:
        control.write_reply(meeting=str(dht.get_visible_maddrs()[0]))
        while command := control.listen():
            assert command.pop("do") == "train"
            control.write_reply(**train(dht, **command))
    finally:
        dht.shutdown()


if __name__ == "__main__":
    main(*sys.argv[1:])
