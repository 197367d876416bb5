"""One of two processes that train a transformer with torchft's `DiLoCo` over gloo.

    python -m benchmarks.peers.torchft_rounds ADDRESS [LIGHTHOUSE]

ADDRESS is this process's IP address, LIGHTHOUSE the URL that the first process prints. Both must
receive the same commands.
"""

from __future__ import annotations

import sys
import time
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import TCPStore
from torch.nn import functional as F
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

from benchmarks.peers import control
from benchmarks.peers.language import CONTEXT, VOCABULARY, Language

PORT = 29510
TIMEOUT = timedelta(seconds=120)


def train(manager: Manager, model: Language, samples: int, steps: int) -> dict[str, Any]:
    """Runs one round on half of the batch; returns samples per second after the first step."""
    x, y = torch.randint(0, VOCABULARY, (2, samples // 2, CONTEXT))
    inner = torch.optim.AdamW(model.parameters(), lr=1e-3)
    outer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.8, nesterov=True)
    began = 0.0
    with DiLoCo(manager, [model], inner, outer, sync_every=steps, pin_memory=False):
        for _ in range(steps):
            inner.zero_grad()
            F.cross_entropy(model(x).flatten(0, 1), y.flatten()).backward()
            inner.step()
            began = began or time.perf_counter()
    return {"per_second": len(x) * (steps - 1) / (time.perf_counter() - began)}


def main(address: str, lighthouse: str = "") -> None:
    """Executes commands until stdin closes."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    meeting, name = None, "peer_1"
    if not lighthouse:
        name = "peer_0"
        meeting = LighthouseServer(bind=f"[::]:{PORT}", min_replicas=2)
        lighthouse = f"http://{address}:{PORT}"
    store = TCPStore(address, 0, is_master=True, wait_for_workers=False)
    model = Language()
    manager = Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT),
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        min_replica_size=2,
        use_async_quorum=False,
        init_sync=False,  # both begin with the same weights
        timeout=TIMEOUT,
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=lighthouse,
        replica_id=name,
        hostname=address,
    )
    control.write_reply(meeting=lighthouse)
    try:
        while command := control.listen():
            assert command.pop("do") == "train"
            control.write_reply(**train(manager, model, **command))
    finally:
        manager.shutdown(wait=False)
        if meeting is not None:
            meeting.shutdown()


if __name__ == "__main__":
    main(*sys.argv[1:])
