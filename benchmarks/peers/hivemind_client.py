"""Calls experts through hivemind's RemoteExpert, whichever system serves them.

hivemind_client.py WIDTH ADDR UID...
"""

from __future__ import annotations

import functools
import sys
import time
from typing import Any

import control
import timing
import torch
from hivemind.dht import DHT
from hivemind.moe import RemoteExpert
from hivemind.moe.server import get_experts

_FOUND_S = 30.0


def _find(dht: DHT, uids: list[str]) -> dict[str, RemoteExpert]:
    """Waits for the experts, which a server announces in the DHT shortly after it starts."""
    until = time.monotonic() + _FOUND_S
    while True:
        experts = get_experts(dht, uids)
        if None not in experts:
            return dict(zip(uids, experts, strict=True))
        if time.monotonic() > until:
            raise TimeoutError("the experts are not in the DHT")
        time.sleep(0.1)


class _Caller:
    """Calls one expert with a fixed batch size."""

    def __init__(self, expert: RemoteExpert, samples: int, width: int) -> None:
        self._expert = expert
        self._x, self._y = torch.randn(2, samples, width)
        self.train()

    def forward(self) -> None:
        with torch.no_grad():
            self._expert(self._x)

    def train(self) -> None:
        """Forward and backward; the backward also applies the optimizer."""
        loss = torch.nn.functional.mse_loss(self._expert(self._x), self._y)
        loss.backward()  # type: ignore[no-untyped-call]


def main(width: str, addr: str, *uids: str) -> None:
    """Executes commands until stdin closes."""
    torch.set_num_threads(1)
    dht = DHT(
        initial_peers=[addr],
        start=True,
        client_mode=True,
        auto_nat=False,
        nat_port_map=False,
        use_relay=False,
    )
    found = _find(dht, list(uids))

    @functools.cache
    def caller(uid: str, samples: int) -> _Caller:
        return _Caller(found[uid], samples, int(width))

    def each(do: str, uid: str, samples: int, limit_s: float) -> dict[str, Any]:
        return {"took_ms": timing.each(getattr(caller(uid, samples), do), limit_s)}

    def at_once(
        do: str, uid: str, samples: int, limit_s: float, callers: int, call: str = "forward"
    ) -> dict[str, Any]:
        calls = [getattr(caller(uid, samples), call)] * callers
        return {"per_second": timing.at_once(calls, limit_s)}

    control.write_reply(ready=True)
    while command := control.listen():
        control.write_reply(**(at_once if command["do"] == "at_once" else each)(**command))
    dht.shutdown()


if __name__ == "__main__":
    main(*sys.argv[1:])
