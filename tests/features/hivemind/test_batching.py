"""Concurrent calls are batched in order, within limits."""

from __future__ import annotations

import random

import pytest

from p2pnet.features.hivemind.experts.batching import (
    BYTES_MAX,
    CALLS_MAX,
    BatchEnded,
    Batching,
    BatchQueue,
    CallAbandoned,
    CallArrived,
    Refuse,
    Send,
)

SHARD = BatchQueue("mlp.0", False, samples_max=10)
OTHER = BatchQueue("mlp.0", True, samples_max=10, batches_max=1)


def asked(
    call: int, samples: int = 1, queue: BatchQueue = SHARD, size_bytes: int = 4
) -> CallArrived:
    return CallArrived(call, queue, samples, size_bytes)


def test_a_call_is_sent_immediately_below_the_batch_limit() -> None:
    batching = Batching()
    assert batching.handle(asked(1)) == [Send(SHARD, (1,))]
    assert batching.handle(asked(2)) == [Send(SHARD, (2,))]
    assert batching.handle(asked(3)) == []
    assert batching.handle(asked(4, queue=OTHER)) == [Send(OTHER, (4,))]
    assert batching.handle(asked(5, queue=OTHER)) == []
    batching.check()


def test_waiting_calls_are_batched_in_arrival_order() -> None:
    batching = Batching()
    for call in range(6):
        batching.handle(asked(call))
    assert batching.handle(BatchEnded(SHARD)) == [Send(SHARD, (2, 3, 4, 5))]
    assert batching.handle(BatchEnded(SHARD)) == []
    assert batching.handle(BatchEnded(SHARD)) == []
    assert batching.handle(asked(6)) == [Send(SHARD, (6,))]
    batching.check()


def test_batches_respect_the_sample_limit_without_reordering() -> None:
    batching = Batching()
    for call, samples in enumerate([1, 1, 6, 4, 1, 9]):
        batching.handle(asked(call, samples))
    assert batching.handle(BatchEnded(SHARD)) == [Send(SHARD, (2, 3))]
    assert batching.handle(BatchEnded(SHARD)) == [Send(SHARD, (4, 5))]


def test_abandoned_calls_are_dropped() -> None:
    batching = Batching()
    for call in range(5):
        batching.handle(asked(call))
    assert batching.handle(CallAbandoned(3)) == []
    assert batching.handle(CallAbandoned(0)) == []  # already sent
    assert batching.handle(BatchEnded(SHARD)) == [Send(SHARD, (2, 4))]
    batching.check()


def test_the_number_of_waiting_calls_is_limited() -> None:
    batching = Batching()
    for call in range(CALLS_MAX + 2):
        assert not any(isinstance(one, Refuse) for one in batching.handle(asked(call)))
    (refused,) = batching.handle(asked(-1, queue=BatchQueue("other.0", False, 10, batches_max=0)))
    assert isinstance(refused, Refuse)
    assert refused.call == -1
    assert refused.reason == (
        "this gateway is busy: 256 calls of 1.0 KiB are waiting, the limit is 256 of 256.0 MiB. "
        "Try again in a moment"
    )
    batching.handle(BatchEnded(SHARD))
    assert batching.handle(asked(-2)) == []


def test_the_size_of_waiting_calls_is_limited() -> None:
    batching = Batching()
    for call in range(3):
        batching.handle(asked(call, size_bytes=BYTES_MAX))
    (refused,) = batching.handle(asked(3))
    assert isinstance(refused, Refuse)
    assert batching.handle(CallAbandoned(2)) == []
    assert batching.handle(asked(4)) == []
    batching.check()


@pytest.mark.parametrize("seed", range(20), ids=lambda seed: f"seed{seed}")
def test_every_call_is_sent_once_refused_or_abandoned(seed: int) -> None:
    rng = random.Random(seed)
    batching = Batching()
    shards = [BatchQueue("a.0", False, 8), BatchQueue("b.0", True, 3, batches_max=1)]
    in_flight: list[Send] = []
    waiting: dict[int, CallArrived] = {}

    def take(event: CallArrived | CallAbandoned | BatchEnded) -> None:
        for effect in batching.handle(event):
            assert isinstance(effect, Send)
            samples = [waiting.pop(call).samples for call in effect.calls]
            assert sum(samples) <= effect.queue.samples_max or len(samples) == 1
            in_flight.append(effect)
        batching.check()

    for call in range(300):
        match rng.randrange(3):
            case 0 if waiting:
                take(CallAbandoned(waiting.pop(rng.choice(list(waiting))).call))
            case 1 if in_flight:
                take(BatchEnded(in_flight.pop(rng.randrange(len(in_flight))).queue))
            case _:
                queue = rng.choice(shards)
                waiting[call] = asked(call, rng.randint(1, queue.samples_max), queue)
                take(waiting[call])
    while in_flight:
        take(BatchEnded(in_flight.pop().queue))
    assert not waiting
