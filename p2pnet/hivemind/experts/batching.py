"""Dynamic batching of concurrent calls to one expert. Sans-I/O.

While a queue has its maximum number of batches in flight, new calls wait; they are then sent as one
batch, in order of arrival. A slow expert thus gets large batches, and a fast one never waits for
more calls (like group commit: Gray and Reuter 1992, section 9.4).
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from p2pnet.base.units import format_size
from p2pnet.hivemind.experts.uids import CallError

CALLS_MAX = 256  # waiting, over all queues
QUEUED_BYTES_MAX = 256 << 20
BATCHES_MAX = 2  # in flight, per queue


@dataclass(frozen=True, slots=True)
class BatchQueue:
    """Identifies a queue of calls that can be batched: one direction of one expert."""

    expert: str
    backward: bool
    samples_max: int  # per batch
    batches_max: int = BATCHES_MAX  # in flight at a time


@dataclass(frozen=True, slots=True)
class Call:
    """A call to an expert; `number` is unique."""

    number: int
    queue: BatchQueue
    samples: int
    size_bytes: int


class Batching:
    """Decides which calls are sent together, and when.

    `add` and `batch_ended` return the numbers of the calls to send now as one batch, if any.
    """

    def __init__(self) -> None:
        self._in_flight: Counter[BatchQueue] = Counter()
        self._waiting: dict[int, Call] = {}  # in order of arrival

    def add(self, call: Call) -> list[int]:
        """Queues a call. Raises CallError if too many calls or bytes are waiting."""
        waiting_bytes = sum(other.size_bytes for other in self._waiting.values())
        if len(self._waiting) >= CALLS_MAX or waiting_bytes + call.size_bytes > QUEUED_BYTES_MAX:
            raise CallError(
                f"this gateway is busy: {len(self._waiting)} calls of {format_size(waiting_bytes)} "
                f"are waiting, the limit is {CALLS_MAX} of {format_size(QUEUED_BYTES_MAX)}. Try "
                "again in a moment"
            )
        self._waiting[call.number] = call
        return self._next_batch(call.queue)

    def abandon(self, number: int) -> None:
        """Drops a call whose caller no longer waits, unless it has been sent."""
        self._waiting.pop(number, None)

    def batch_ended(self, queue: BatchQueue) -> list[int]:
        """Records that a batch has been answered or has failed. Call it once for each batch."""
        self._in_flight[queue] -= 1
        if not self._in_flight[queue]:
            del self._in_flight[queue]
        return self._next_batch(queue)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        waiting = self._waiting.values()
        assert len(waiting) <= CALLS_MAX
        assert sum(call.size_bytes for call in waiting) <= QUEUED_BYTES_MAX
        assert all(self._in_flight[call.queue] == call.queue.batches_max for call in waiting)
        assert all(0 < count <= queue.batches_max for queue, count in self._in_flight.items())

    def _next_batch(self, queue: BatchQueue) -> list[int]:
        if self._in_flight[queue] >= queue.batches_max:
            return []
        batch: list[int] = []
        samples = 0
        for call in [call for call in self._waiting.values() if call.queue == queue]:
            samples += call.samples
            if batch and samples > queue.samples_max:
                break
            batch.append(call.number)
            del self._waiting[call.number]
        if batch:
            self._in_flight[queue] += 1
        return batch
