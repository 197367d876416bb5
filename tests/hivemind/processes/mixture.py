"""A stock hivemind program: one forward and backward pass of a RemoteMixtureOfExperts.

    mixture.py ADDR PREFIX WIDTH

Prints JSON: the output, the expected output from calling the experts one by one, and the norm of
the input's gradient.
"""

from __future__ import annotations

import json
import sys

import torch
from hivemind.dht import DHT
from hivemind.moe import RemoteMixtureOfExperts
from hivemind.moe.server import get_experts


def main(addr: str, prefix: str, width: str) -> None:
    """Calls a grid of 2 by 2."""
    torch.manual_seed(0)
    no_nat = {"auto_nat": False, "nat_port_map": False, "use_relay": False}
    dht = DHT(initial_peers=[addr], start=True, client_mode=True, **no_nat)
    moe = RemoteMixtureOfExperts(
        in_features=int(width),
        grid_size=(2, 2),
        dht=dht,
        uid_prefix=f"{prefix}.",
        k_best=4,
        k_min=4,
    )
    x = torch.randn(3, int(width), requires_grad=True)
    output = moe(x)
    with torch.no_grad():
        grid = moe.proj(x).split((2, 2), dim=-1)
        uids = [(i, j) for i in range(2) for j in range(2)]
        scores = torch.stack([grid[0][:, i] + grid[1][:, j] for i, j in uids], dim=1)
        experts = get_experts(dht, [f"{prefix}.{i}.{j}" for i, j in uids])
        outputs = torch.stack([expert(x) for expert in experts], dim=1)
        expected = (torch.softmax(scores, dim=1)[..., None] * outputs).sum(dim=1)
    output.sum().backward()  # this may train the experts
    assert x.grad is not None
    result = {
        "output": output.tolist(),
        "expected": expected.tolist(),
        "gradient": float(x.grad.norm()),
    }
    print(json.dumps(result), flush=True)  # noqa: T201
    dht.shutdown()


if __name__ == "__main__":
    main(*sys.argv[1:])
