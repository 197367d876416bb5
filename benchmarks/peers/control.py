"""The protocol between a benchmarked process and its driver: one JSON object per line.

Uses only the standard library, since other systems' peers run in their own environments.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

# About the size of a record that an orchestrator signs.
VALUE_BYTES = 460
QUORUM = 3
REPLICAS = 8


def value(number: int) -> bytes:
    """The value that systems without signed records store under a key."""
    return (b"%d " % number * VALUE_BYTES)[:VALUE_BYTES]


class Peer:
    """The operations of a DHT peer. Keys are numbered, and every get checks its result."""

    async def meet(self, addrs: Sequence[str]) -> None:
        """Joins the swarm through these peers."""
        raise NotImplementedError

    async def known(self) -> int:
        """The size of the routing table."""
        raise NotImplementedError

    async def holds(self, number: int) -> bool:
        """Whether this peer has a local replica of the key."""
        raise NotImplementedError

    async def put(self, number: int) -> bool:
        """Stores a key; returns whether the write was confirmed."""
        raise NotImplementedError

    async def get(self, number: int) -> bool:
        """Reads a key with a quorum; returns whether the value is correct."""
        raise NotImplementedError

    async def get_any(self, number: int) -> bool:
        """Like `get`, but accepts the first replica, however old."""
        return await self.get(number)

    async def put_all(self, numbers: Sequence[int]) -> int:
        """Stores keys in bulk or concurrently; returns the number of confirmed writes."""
        raise NotImplementedError

    async def get_all(self, numbers: Sequence[int]) -> int:
        """Reads keys in bulk or concurrently; returns the number of correct values."""
        raise NotImplementedError

    async def prepare(self, number: int) -> None:
        """Untimed preparation of an operation on this key."""

    async def execute(self, command: dict[str, Any]) -> dict[str, Any]:
        """Executes a command and returns its result."""
        numbers = command.get("numbers", [])
        match command["do"]:
            case "meet":
                await self.meet(command["addrs"])
                return {}
            case "known":
                return {"known": await self.known()}
            case "holds":
                return {"holds": [n for n in numbers if await self.holds(n)]}
            case "put" | "get" | "get_any" as name:
                for number in numbers:
                    await self.prepare(number)
                return await _one_by_one(getattr(self, name), numbers, command["limit_s"])
            case "put_all" | "get_all" as name:
                for number in numbers:
                    await self.prepare(number)
                began = time.perf_counter()
                good = await getattr(self, name)(numbers)
                return {"good": good, "took_s": time.perf_counter() - began}
            case other:
                raise ValueError(other)


async def _one_by_one(
    do: Callable[[int], Awaitable[bool]], numbers: Sequence[int], limit_s: float
) -> dict[str, Any]:
    """Times each operation, starting none after `limit_s`. Failed ones are timed too."""
    took_ms: list[float] = []
    good = 0
    error = ""
    until = time.perf_counter() + limit_s
    for number in numbers:
        began = time.perf_counter()
        if began >= until:
            break
        try:
            good += await do(number)
        except Exception as failure:
            error = repr(failure)
        took_ms.append((time.perf_counter() - began) * 1000)
    return {"took_ms": took_ms, "good": good, "error": error}


def listen() -> dict[str, Any] | None:
    """Reads the next command; None if stdin is closed."""
    line = sys.stdin.readline()
    return json.loads(line) if line else None


def write_reply(**answer: object) -> None:
    """Writes one reply."""
    os.write(_answers, json.dumps(answer).encode() + b"\n")


# Keep libraries' prints out of the replies: redirect stdout to stderr.
_answers = os.dup(1)
os.dup2(2, 1)
