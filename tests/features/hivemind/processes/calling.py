"""Networks that hivemind's clients call here, a client that never pauses, and a step of SGD."""

from __future__ import annotations

import itertools
import threading
import time
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

import numpy as np
from swarm import until
from world import ASK_S, Stock, StockError

from p2pnet.hops.tensors import Array

if TYPE_CHECKING:
    from torch import nn

WIDTH = 1024
PAUSE_S = 0.05  # between calls
# A node that lends so little hosts no VNode of these networks: a gateway beside it outlives
# whatever is done to their hosts.
NO_ROOM = ("--memory", "1MiB")


def linear(width: int) -> dict[str, Any]:
    """A network of one Linear."""
    config = {"in_features": width, "out_features": width}
    return {
        "name": "lin",
        "inputs": {"x": {"shape": [width], "dtype": "float32"}},
        "nodes": [{"id": "fc", "type": "Linear", "config": config}],
        "loss": {"id": "loss", "type": "MSELoss"},
        "optimizer": {"type": "SGD", "lr": 0.01},
        "seed": 5,
    }


LINEAR = linear(WIDTH)
UID = "lin.0"


def samples(count: int, width: int = WIDTH) -> Array:
    """The same ones each time."""
    return np.random.default_rng(count).standard_normal((count, width), np.float32)


def descend(module: nn.Module, rate: float) -> None:
    """A step of SGD. torch's own loads its compiler first: that takes seconds."""
    for parameter in module.parameters():
        if parameter.grad is not None:
            parameter.data -= rate * parameter.grad
            parameter.grad = None


@dataclass(frozen=True)
class Call:
    """One that has ended; `began` and `ended` on this process's monotonic clock."""

    began: float
    ended: float
    output: Array | None  # None: it failed
    error: str = ""


class Calling:
    """A client that calls an expert from the block's begin to its end."""

    def __init__(self, client: Stock, uid: str, x: Array) -> None:
        self.calls: list[Call] = []
        self._client = client
        self._uid = uid
        self._x = x
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stopped.set()
        self._thread.join(ASK_S)

    def until_answered(self, count: int = 3) -> None:
        """Returns when so many calls that begin from now on have been answered."""
        now = time.monotonic()

        def answered() -> bool:
            good = [call for call in self.calls if call.output is not None]
            return sum(call.began >= now for call in good) >= count

        until(answered, ASK_S, f"{count} calls of {self._uid} are answered; {self.last()}")

    def until_failed(self) -> Call:
        """The first call that ends from now on and has failed."""
        now = time.monotonic()

        def found() -> list[Call]:
            return [call for call in self.failed() if call.ended >= now]

        failed: list[Call] = until(found, ASK_S, f"a call of {self._uid} fails")
        return failed[0]

    def failed(self) -> list[Call]:
        """Those that failed."""
        return [call for call in self.calls if call.output is None]

    def pause_s(self) -> float:
        """The longest time between two answers."""
        good = [call.ended for call in self.calls if call.output is not None]
        return max(after - before for before, after in itertools.pairwise(good))

    def last(self) -> str:
        """What became of the last one."""
        return f"the last one: {self.calls[-1]}" if self.calls else "there was none"

    def _run(self) -> None:
        while not self._stopped.wait(PAUSE_S):
            began = time.monotonic()
            try:
                output, error = self._client.forward(self._uid, self._x)[0], ""
            except StockError as failure:
                output, error = None, str(failure)
            self.calls.append(Call(began, time.monotonic(), output, error))
