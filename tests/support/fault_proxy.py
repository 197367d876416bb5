"""A TCP proxy that emulates bad links: delay, loss, limited bandwidth and partitions. Runs on trio.

TCP turns a lost segment into a stall: one retransmission timeout, doubled with each further loss
(RFC 6298), during which all later data waits. The proxy emulates loss by such stalls, drawn per
segment from a seed.

`python tests/support/fault_proxy.py COUNT` runs COUNT proxies in a separate process, controlled
over stdin (see `serve`).
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Self

import trio

SEGMENT_BYTES = 1400
RTO_S_MIN = 0.2  # Linux's minimum retransmission timeout, added to the round trip
RTO_S_MAX = 8.0
_READ_BYTES = 64 * 1024
_WINDOW = 256  # chunks in flight per direction before the sender blocks


@dataclass(frozen=True)
class Quality:
    """A link: one-way times in seconds, `loss` per segment, and bytes per second.

    During a burst every segment is lost. Bursts last `burst_s` and occur every `burst_every_s`, on
    average.
    """

    delay_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    burst_s: float = 0.0
    burst_every_s: float = math.inf
    bytes_per_s: float = math.inf


PERFECT = Quality()


def link(
    round_trip_s: float, loss: float, *, burst_s: float = 0.0, every_s: float = math.inf
) -> Quality:
    """A link with this round-trip time, 20 % jitter and 1 Mbit/s."""
    one_way_s = round_trip_s / 2
    return Quality(one_way_s, one_way_s / 5, loss, burst_s, every_s, 125_000.0)


class Proxy:
    """Listens on loopback and forwards to a target over an emulated link.

    `quality` and `cut` may change at any time. While `cut` is set, nothing passes in either
    direction but connections stay open (a half-open link).
    """

    def __init__(self, nursery: trio.Nursery, rng: Random, quality: Quality = PERFECT) -> None:
        self.quality = quality
        self.cut = False
        self.stalls = 0
        self.bytes = 0
        self.port = 0
        self.addr = ""
        self._nursery = nursery
        self._rng = rng
        self._target = "127.0.0.1", 0
        self._bursts = _Bursts(rng)
        self._listeners: list[trio.SocketListener] = []

    async def open(self, host: str = "127.0.0.1") -> Self:
        """Starts listening on a loopback address, and sets `port` and `addr`, its multiaddr."""
        self._listeners = await trio.open_tcp_listeners(0, host=host)
        self.port = self._listeners[0].socket.getsockname()[1]
        self.addr = f"/ip4/{host}/tcp/{self.port}"
        self._nursery.start_soon(trio.serve_listeners, self._serve, self._listeners)
        return self

    def to(self, port: int, host: str = "127.0.0.1") -> None:
        """Sets the target of new connections."""
        self._target = host, port

    async def _serve(self, near: trio.SocketStream) -> None:
        try:
            far = await trio.open_tcp_stream(*self._target)
        except OSError:
            return
        # Emulate the three-way handshake's delay, which the kernel's handshake did not have.
        open_at = trio.current_time() + 2 * self._passage_s(64)
        async with far, trio.open_nursery() as nursery:
            hang_up = nursery.cancel_scope.cancel
            nursery.start_soon(self._pump, near, far, open_at, hang_up)
            nursery.start_soon(self._pump, far, near, open_at, hang_up)

    async def _pump(
        self,
        source: trio.SocketStream,
        sink: trio.SocketStream,
        open_at: float,
        hang_up: Callable[[], None],
    ) -> None:
        """Forwards one direction of a connection, including resets."""
        send, receive = trio.open_memory_channel[tuple[float, bytes]](_WINDOW)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._deliver, receive, sink)
                arrives = sent = open_at
                data = b"?"
                while data:
                    data = await source.receive_some(_READ_BYTES)
                    sent = max(sent, trio.current_time()) + len(data) / self.quality.bytes_per_s
                    # in order: later data waits for delayed data
                    arrives = max(arrives, sent + self._passage_s(len(data)))
                    await send.send((arrives, data))
        except* (trio.BrokenResourceError, trio.ClosedResourceError):
            hang_up()

    async def _deliver(
        self,
        receive: trio.MemoryReceiveChannel[tuple[float, bytes]],
        sink: trio.SocketStream,
    ) -> None:
        async for at, data in receive:
            await trio.sleep_until(at)
            if self.cut:
                await trio.sleep_forever()  # permanently: the stream would have a gap
            self.bytes += len(data)
            if not data:
                await sink.send_eof()
                return
            await sink.send_all(data)

    def _passage_s(self, size: int) -> float:
        """The transit time of `size` bytes sent now: that of the slowest segment."""
        quality, now = self.quality, trio.current_time()
        stall_s = 0.0
        for _ in range(max(1, math.ceil(size / SEGMENT_BYTES))):
            waited_s, rto_s = 0.0, RTO_S_MIN + 2 * quality.delay_s
            while self._rng.random() < quality.loss or self._bursts.lose(quality, now + waited_s):
                waited_s += rto_s
                rto_s = min(2 * rto_s, RTO_S_MAX)
                self.stalls += 1
            stall_s = max(stall_s, waited_s)
        return quality.delay_s + self._rng.uniform(0.0, quality.jitter_s) + stall_s


class _Bursts:
    """Random periods of total loss (Gilbert, 1960)."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._times: list[tuple[float, float]] = []
        self._until = -math.inf  # the end of the last burst drawn

    def lose(self, quality: Quality, at: float) -> bool:
        if not math.isfinite(quality.burst_every_s):
            return False
        # After a long silence, resume drawing from the recent past.
        self._until = max(self._until, at - 10 * (quality.burst_every_s + quality.burst_s))
        while self._until <= at:
            begin = self._until + self._rng.expovariate(1 / quality.burst_every_s)
            self._until = begin + self._rng.expovariate(1 / quality.burst_s)
            self._times.append((begin, self._until))
        del self._times[:-8]
        return any(begin <= at < end for begin, end in self._times)


async def serve(count: int, lines: Callable[[], str], write_line: Callable[[str], None]) -> None:
    """Opens `count` proxies, prints their ports, and executes commands until the input ends.

    Each line is JSON with one or both of `to` (target ports by proxy number) and `delay_s` (the
    one-way delay of all). Each is answered with an empty object.
    """
    async with trio.open_nursery() as nursery:
        proxies = [await Proxy(nursery, Random(number)).open() for number in range(count)]
        write_line(json.dumps({"ports": [int(proxy.addr.rpartition("/")[2]) for proxy in proxies]}))
        while line := await trio.to_thread.run_sync(lines, abandon_on_cancel=True):
            command = json.loads(line)
            for number, port in command.get("to", {}).items():
                proxies[int(number)].to(port)
            if "delay_s" in command:
                for proxy in proxies:
                    proxy.quality = Quality(delay_s=command["delay_s"])
            write_line("{}")
        nursery.cancel_scope.cancel()


def _print_line(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    trio.run(serve, int(sys.argv[1]), sys.stdin.readline, _print_line)
