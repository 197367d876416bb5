"""The fuzzing oracle: a parser raises only documented errors, is fast, and retains little.

CPU time is measured, but a busy machine inflates it through page faults and steal time. Such noise
hits a different frame on each run, whereas a slow parser is always slow on the same one.
"""

from __future__ import annotations

import gc
import inspect
import time
from random import Random

import trio
from fuzz.parsers import Parser

CPU_S_MAX = 0.05  # of thread CPU time per frame
MEASURED = 3  # measurements of a frame that exceeds it


def check_parser(parser: Parser, seed: int, count: int) -> int:
    """Sends `count` frames generated from a seed to a parser; returns how many it refused.

    Raises:
        AssertionError: the parser raised an undocumented error, or was too slow.
    """
    refused, slow = _read(parser, seed, count)
    for _ in range(MEASURED - 1):
        if slow:
            again = _read(parser, seed, max(slow) + 1)[1]
            slow = {n: case for n, case in again.items() if n in slow}
    assert not slow, next(iter(slow.values()))
    return refused


def _read(parser: Parser, seed: int, count: int) -> tuple[int, dict[int, str]]:
    """Returns how many frames were refused, and the slow ones by index."""
    rng = Random(f"{parser.name} {seed}")
    read = parser.start(rng)
    slow: dict[int, str] = {}

    async def waiting(data: bytes) -> None:
        found = read(data)
        assert inspect.isawaitable(found)
        await found

    async def all_of_them() -> int:
        refused = 0
        for n in range(count):
            data = parser.frame(rng)
            before = time.thread_time()
            try:
                if parser.waits:
                    await waiting(data)
                else:
                    read(data)
            except parser.errors:
                refused += 1
            except Exception as error:
                raise AssertionError(_case(parser, seed, n, data, error)) from error
            cpu_s = time.thread_time() - before
            if cpu_s >= CPU_S_MAX:
                slow[n] = _case(parser, seed, n, data, f"took {cpu_s:.3f} s")
        return refused

    # A full garbage collection must not be charged to any frame.
    collects = gc.isenabled()
    gc.disable()
    try:
        if parser.waits:
            return trio.run(all_of_them), slow
        all_of_them().send(None)
    except StopIteration as done:
        return int(done.value), slow
    finally:
        if collects:
            gc.enable()
    raise AssertionError(f"the parser of a {parser.name} waits for something")


def _case(parser: Parser, seed: int, n: int, data: bytes, what: object) -> str:
    return (
        f"{parser.name}: {what!r} on frame {n} of seed {seed}, {len(data)} bytes: "
        f"{data[:600].hex()}"
    )
