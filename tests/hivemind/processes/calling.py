"""Test networks for hivemind clients, a client that calls continuously, and an SGD step."""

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
# A node with this little memory hosts no VNode of these networks, so its gateway survives faults of
# their hosts.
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
    """Deterministic samples."""
    return np.random.default_rng(count).standard_normal((count, width), np.float32)


def descend(module: nn.Module, rate: float) -> None:
    """One SGD step. torch's optimizer would first spend seconds importing its compiler."""
    for parameter in module.parameters():
        if parameter.grad is not None:
            parameter.data -= rate * parameter.grad
            parameter.grad = None


@dataclass(frozen=True)
class Call:
    """A finished call. `began` and `ended` are on this process's monotonic clock."""

    began: float
    ended: float
    output: Array | None  # None: it failed
    error: str = ""


class Calling:
    """A client that calls an expert continuously within a `with` block."""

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
        """Waits until `count` calls that start after now have been answered."""
        now = time.monotonic()

        def answered() -> bool:
            good = [call for call in self.calls if call.output is not None]
            return sum(call.began >= now for call in good) >= count

        until(answered, ASK_S, f"{count} calls of {self._uid} are answered; {self.last()}")

    def until_failed(self) -> Call:
        """Waits for the next call that fails, and returns it."""
        now = time.monotonic()

        def found() -> list[Call]:
            return [call for call in self.failed() if call.ended >= now]

        failed: list[Call] = until(found, ASK_S, f"a call of {self._uid} fails")
        return failed[0]

    def failed(self) -> list[Call]:
        """The failed calls."""
        return [call for call in self.calls if call.output is None]

    def pause_s(self) -> float:
        """The longest time between two answers."""
        good = [call.ended for call in self.calls if call.output is not None]
        return max(after - before for before, after in itertools.pairwise(good))

    def last(self) -> str:
        """Describes the outcome of the last call."""
        return f"the last one: {self.calls[-1]}" if self.calls else "there was none"

    def _run(self) -> None:
        while not self._stopped.wait(PAUSE_S):
            began = time.monotonic()
            try:
                output, error = self._client.forward(self._uid, self._x)[0], ""
            except StockError as failure:
                output, error = None, str(failure)
            self.calls.append(Call(began, time.monotonic(), output, error))
