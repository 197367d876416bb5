"""Concurrent calls are batched in order, within limits."""

from __future__ import annotations

import random

import pytest

from p2pnet.hivemind.experts.batching import (
    CALLS_MAX,
    QUEUED_BYTES_MAX,
    Batching,
    BatchQueue,
    Call,
)
from p2pnet.hivemind.experts.uids import CallError

QUEUE = BatchQueue("mlp.0", False, samples_max=10)
OTHER = BatchQueue("mlp.0", True, samples_max=10, batches_max=1)


def asked(call: int, samples: int = 1, queue: BatchQueue = QUEUE, size_bytes: int = 4) -> Call:
    return Call(call, queue, samples, size_bytes)


def test_a_call_is_sent_immediately_below_the_batch_limit() -> None:
    batching = Batching()
    assert batching.add(asked(1)) == [1]
    assert batching.add(asked(2)) == [2]
    assert batching.add(asked(3)) == []
    assert batching.add(asked(4, queue=OTHER)) == [4]
    assert batching.add(asked(5, queue=OTHER)) == []
    batching.check()


def test_waiting_calls_are_batched_in_arrival_order() -> None:
    batching = Batching()
    for call in range(6):
        batching.add(asked(call))
    assert batching.batch_ended(QUEUE) == [2, 3, 4, 5]
    assert batching.batch_ended(QUEUE) == []
    assert batching.batch_ended(QUEUE) == []
    assert batching.add(asked(6)) == [6]
    batching.check()


def test_batches_respect_the_sample_limit_without_reordering() -> None:
    batching = Batching()
    for call, samples in enumerate([1, 1, 6, 4, 1, 9]):
        batching.add(asked(call, samples))
    assert batching.batch_ended(QUEUE) == [2, 3]
    assert batching.batch_ended(QUEUE) == [4, 5]


def test_abandoned_calls_are_dropped() -> None:
    batching = Batching()
    for call in range(5):
        batching.add(asked(call))
    batching.abandon(3)
    batching.abandon(0)  # already sent
    assert batching.batch_ended(QUEUE) == [2, 4]
    batching.check()


def test_the_number_of_waiting_calls_is_limited() -> None:
    batching = Batching()
    for call in range(CALLS_MAX + 2):
        batching.add(asked(call))
    with pytest.raises(CallError) as refusal:
        batching.add(asked(-1, queue=BatchQueue("other.0", False, 10, batches_max=0)))
    assert str(refusal.value) == (
        "this gateway is busy: 256 calls of 1.0 KiB are waiting, the limit is 256 of 256.0 MiB. "
        "Try again in a moment"
    )
    batching.batch_ended(QUEUE)
    assert batching.add(asked(-2)) == []


def test_the_size_of_waiting_calls_is_limited() -> None:
    batching = Batching()
    for call in range(3):
        batching.add(asked(call, size_bytes=QUEUED_BYTES_MAX))
    with pytest.raises(CallError, match="this gateway is busy"):
        batching.add(asked(3))
    batching.abandon(2)
    assert batching.add(asked(4)) == []
    batching.check()


@pytest.mark.parametrize("seed", range(20), ids=lambda seed: f"seed{seed}")
def test_every_call_is_sent_once_refused_or_abandoned(seed: int) -> None:
    rng = random.Random(seed)
    batching = Batching()
    queues = [BatchQueue("a.0", False, 8), BatchQueue("b.0", True, 3, batches_max=1)]
    in_flight: list[BatchQueue] = []
    waiting: dict[int, Call] = {}

    def send(queue: BatchQueue, batch: list[int]) -> None:
        calls = [waiting.pop(number) for number in batch]
        assert all(call.queue == queue for call in calls)
        assert sum(call.samples for call in calls) <= queue.samples_max
        if calls:
            in_flight.append(queue)

    def end_batch() -> None:
        queue = in_flight.pop(rng.randrange(len(in_flight)))
        send(queue, batching.batch_ended(queue))

    for number in range(300):
        match rng.randrange(3):
            case 0 if waiting:
                batching.abandon(waiting.pop(rng.choice(list(waiting))).number)
            case 1 if in_flight:
                end_batch()
            case _:
                queue = rng.choice(queues)
                waiting[number] = asked(number, rng.randint(1, queue.samples_max), queue)
                send(queue, batching.add(waiting[number]))
        batching.check()
    while in_flight:
        end_batch()
        batching.check()
    assert not waiting
