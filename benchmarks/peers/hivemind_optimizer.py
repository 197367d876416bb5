"""One of several hivemind peers that train an MLP with `hivemind.Optimizer`.

    python -m benchmarks.peers.hivemind_optimizer PEERS [ADDR]

PEERS is their number, ADDR another peer's address. All must receive the same commands. Averaging is
configured for speed: half a second of matchmaking, and only gradients are averaged.
"""

from __future__ import annotations

import sys
import time
from functools import partial
from typing import Any

import hivemind
import torch
from torch import nn

from benchmarks.peers import control
from benchmarks.peers.torch_alone import batch_of, modules_of

MATCHMAKING_S = 0.5
RARELY = 1_000_000
WARM = 1


def train(
    dht: hivemind.DHT, peers: int, run: str, samples: int, steps: int, chain: dict[str, Any]
) -> dict[str, Any]:
    """Times `steps` steps, each on a global batch that all peers share."""
    model, measure = nn.Sequential(*modules_of(**chain)), nn.MSELoss()
    x, y = batch_of(chain["width"], samples // peers)
    optimizer = hivemind.Optimizer(
        dht=dht,
        run_id=run,
        target_batch_size=samples,
        batch_size_per_step=samples // peers,
        optimizer=partial(torch.optim.SGD, lr=1e-3),
        params=model.parameters(),
        matchmaking_time=MATCHMAKING_S,
        average_state_every=RARELY,
        delay_state_averaging=False,
        averager_opts={"request_timeout": MATCHMAKING_S / 2},
        tracker_opts={"min_refresh_period": 0.05, "default_refresh_period": 0.1},
    )

    def until(step: int) -> None:
        while optimizer.local_epoch < step:
            optimizer.zero_grad()
            measure(model(x), y).backward()
            optimizer.step()

    try:
        until(WARM)
        began = time.perf_counter()
        until(WARM + steps)
        return {"took_s": time.perf_counter() - began}
    finally:
        optimizer.shutdown()


def main(peers: str, *others: str) -> None:
    """Executes commands until stdin closes."""
    torch.set_num_threads(1)
    dht = hivemind.DHT(
        initial_peers=others,
        host_maddrs=["/ip4/127.0.0.1/tcp/0"],
        auto_nat=False,
        nat_port_map=False,
        use_relay=False,
        start=True,
    )
    try:
        control.write_reply(addrs=[str(addr) for addr in dht.get_visible_maddrs()])
        while command := control.listen():
            assert command.pop("do") == "train"
            control.write_reply(**train(dht, int(peers), **command))
    finally:
        dht.shutdown()


if __name__ == "__main__":
    main(*sys.argv[1:])
