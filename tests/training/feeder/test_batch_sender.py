"""`BatchSender`: ordering of micro-batches per edge, limits on hops in transit, and slow hosts."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import numpy as np
import pytest
from small_network import batch, small_graph

from p2pnet.client.session import NetworkInfo
from p2pnet.errors import LocalError, UnreachableError, UsageError
from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.hops import timings
from p2pnet.training.batches import validate_batch
from p2pnet.training.feeder.batch_sender import BUSY_S, HOLD_S, HOPS_MAX, BatchSender
from p2pnet.training.feeder.feeder_events import Batch, FeedFailed, FeedStep, SendDecision
from p2pnet.v1 import common_pb2, vnode_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

INFO = NetworkInfo("0" * 32, "small", "o", (), 1, "")


def on(**hosts: str) -> ReplicaAssignment:
    return ReplicaAssignment(1, {vnode: (host,) for vnode, host in hosts.items()})


WHERE = on(fc1="host-a", act="host-a", fc2="host-a", skip="host-b", loss="host-c")
BUSY = common_pb2.REFUSAL_CODE_BUSY

Answer = Callable[[str, Any], Awaitable[common_pb2.RefusalCode | None]]


class World:
    """A fake session that records the hops sent and scripts the hosts' replies."""

    def __init__(self, answer: Answer | None = None, **settings: Any) -> None:
        self.sent: list[tuple[str, Any]] = []
        self.payloads: list[bytes] = []
        self.in_flight = 0
        self.most = 0
        self.failed: list[FeedFailed] = []
        self.errors: list[Exception] = []
        self._answer = answer
        graph = small_graph(**settings)
        self.feeding = BatchSender(self, INFO, graph, self.failed.append, self.errors.append)  # type: ignore[arg-type]

    async def hop(
        self, host: str, request: Any, payload: Any, *, timeout_s: float
    ) -> tuple[vnode_pb2.HopReply, None]:
        self.sent.append((host, request))
        self.payloads.append(b"" if payload is None else bytes(payload))
        self.in_flight += 1
        self.most = max(self.most, self.in_flight)
        try:
            await asyncio.sleep(0.01)
            code = await self._answer(host, request) if self._answer else None
        finally:
            self.in_flight -= 1
        if code is None:
            return vnode_pb2.HopReply(), None
        name = common_pb2.RefusalCode.Name(code)
        refusal = common_pb2.Refusal(code=name, detail="no, because", term=9)
        return vnode_pb2.HopReply(refusal=refusal), None

    def trained(self) -> list[tuple[str, int, int, int]]:
        """Returns source, slot, step and micro-batch of each sent hop, in order."""
        return [
            (r.source, r.slot, r.id.step, r.id.micro_batch)
            for _, r in self.sent
            if isinstance(r, vnode_pb2.TrainRequest)
        ]


def step(
    number: int, *, term: int = 1, samples: int = 7, parts: int = 1, **changes: Any
) -> FeedStep:
    content = validate_batch(small_graph(micro_batches=parts), *batch(number, samples))
    usual = {"assignment": WHERE, "decided_step": 0, "norms": ()}
    return FeedStep(term, number, Batch(content, 0), **{**usual, **changes})


async def test_batch_is_sent_in_micro_batches_to_all_consumers() -> None:
    world = World(micro_batches=3)
    world.feeding.feed(step(1, samples=8, parts=3, decided_step=0, norms=(0.5, 2.0)))
    await asyncio.sleep(1)
    assert world.trained() == [
        edge
        for part in range(3)
        for edge in (("x", 0, 1, part), ("x", 1, 1, part), ("y", 1, 1, part))
    ]
    assert [host for host, _ in world.sent] == ["host-a", "host-b", "host-c"] * 3
    first = world.sent[0][1]
    assert (first.vnode, first.batch_samples, list(first.norms)) == ("fc1", 8, [0.5, 2.0])
    assert [list(r.tensor.shape) for _, r in world.sent[::3]] == [[3, 6], [3, 6], [2, 6]]
    x, _ = batch(1, 8)
    parts = [np.frombuffer(payload, np.float32) for payload in world.payloads[::3]]
    assert np.array_equal(np.concatenate(parts), x.reshape(-1))
    assert not world.failed
    await world.feeding.close()


async def test_steps_are_sent_in_order_with_bounded_hops_in_transit() -> None:
    world = World(micro_batches=7)
    for number in range(1, 7):
        world.feeding.feed(step(number, samples=14, parts=7))
    await asyncio.sleep(5)
    edges: dict[tuple[str, int], list[tuple[int, int]]] = {}
    for source, slot, number, part in world.trained():
        edges.setdefault((source, slot), []).append((number, part))
    assert len(edges) == 3
    assert all(order == sorted(order) for order in edges.values())
    assert world.most == HOPS_MAX
    await world.feeding.close()


async def test_busy_host_is_retried_then_reported() -> None:
    free = asyncio.get_running_loop().time() + 1

    async def answer(host: str, request: Any) -> common_pb2.RefusalCode | None:
        busy = host == "host-b" and asyncio.get_running_loop().time() < free
        return BUSY if busy or host == "host-c" else None

    world = World(answer)
    world.feeding.feed(step(1))
    await asyncio.sleep(BUSY_S - 1)
    assert not world.failed
    assert not [hop for hop in world.sent[-5:] if hop[0] == "host-b"]
    await asyncio.sleep(3)
    (failed,) = world.failed
    assert (failed.term, failed.step, failed.host) == (1, 1, "host-c")
    assert failed.reason == "loss refused a batch: no, because"
    assert failed.newer_term == 0
    await world.feeding.close()


async def test_retries_to_a_busy_host_wait_for_the_previous_hop() -> None:
    async def answer(host: str, request: Any) -> common_pb2.RefusalCode | None:
        taken = asyncio.get_running_loop().time() - began > request.id.step
        return None if taken else BUSY

    began = asyncio.get_running_loop().time()
    world = World(answer)
    for number in range(1, 11):
        world.feeding.feed(step(number))
    await asyncio.sleep(12)
    steps = [number for source, slot, number, _ in world.trained() if (source, slot) == ("x", 0)]
    assert set(steps) == set(range(1, 11))
    assert steps.count(10) < 10  # about as many tries as waiting for its turn takes
    assert not world.failed
    await world.feeding.close()


async def test_stalled_host_does_not_exhaust_memory() -> None:
    async def answer(host: str, request: Any) -> common_pb2.RefusalCode | None:
        await asyncio.sleep(3600)
        return None

    world = World(answer, micro_batches=64)
    world.feeding.feed(step(1, samples=64, parts=64))
    await asyncio.sleep(60)
    assert world.most == len(world.sent) == HOPS_MAX
    await world.feeding.close()
    assert world.in_flight == 0


@pytest.mark.parametrize("newer", ["an epoch", "a decision"])
async def test_obsolete_hops_are_cancelled(newer: str) -> None:
    free = asyncio.Event()

    async def answer(host: str, request: Any) -> common_pb2.RefusalCode | None:
        await free.wait()
        return None

    world = World(answer)
    world.feeding.feed(step(1))
    await asyncio.sleep(1)
    assert world.in_flight == 3
    out = step(1, term=2) if newer == "an epoch" else step(2, decided_step=1)
    world.feeding.feed(out)
    await asyncio.sleep(1)
    assert world.in_flight == 3
    assert len(world.sent) == 6
    assert world.sent[-1][1].id.term == out.term
    assert not world.failed
    await world.feeding.close()


NEVER = {
    "a bad request": common_pb2.REFUSAL_CODE_BAD_REQUEST,
    "too large": common_pb2.REFUSAL_CODE_TOO_LARGE,
}


@pytest.mark.parametrize("what", NEVER)
async def test_invalid_batch_ends_the_run(what: str) -> None:
    async def answer(host: str, request: Any) -> common_pb2.RefusalCode | None:
        return NEVER[what] if host == "host-b" else None

    world = World(answer)
    world.feeding.feed(step(1))
    await asyncio.sleep(1)
    (error,) = world.errors
    assert isinstance(error, UsageError)
    assert str(error) == "network small: no, because"
    assert not world.failed
    await world.feeding.close()


async def test_unreachable_host_and_newer_term_are_reported() -> None:
    async def answer(host: str, request: Any) -> common_pb2.RefusalCode | None:
        if host == "host-a":
            raise UnreachableError("gone")
        if host == "host-b":
            return common_pb2.REFUSAL_CODE_STALE_TERM
        raise LocalError("the node is gone")

    world = World(answer)
    world.feeding.feed(step(1))
    await asyncio.sleep(1)
    assert [(failure.host, failure.reason, failure.newer_term) for failure in world.failed] == [
        ("host-a", "cannot send a batch to fc1: gone", 0),
        ("host-b", "skip refused a batch: no, because", 9),
    ]
    assert [type(error) for error in world.errors] == [LocalError]
    await world.feeding.close()


async def test_only_the_newest_decision_is_sent_once_per_host() -> None:
    world = World()
    for number in (1, 2, 3):
        world.feeding.send_decision(SendDecision(1, number, WHERE, (0.5,)))
        await asyncio.sleep(1.5 * HOLD_S)  # a hop takes longer
    await asyncio.sleep(1)
    notifications = sorted((request.step, host) for host, request in world.sent)
    assert notifications == [(n, h) for n in (1, 3) for h in ("host-a", "host-b", "host-c")]
    assert list(world.sent[0][1].norms) == [0.5]
    await world.feeding.close()


@pytest.mark.parametrize(
    ("decided_step", "term", "notifications"),
    [(7, 1, []), (8, 1, []), (6, 1, [7]), (6, 2, [])],
    ids=["the same", "a later one", "an earlier one", "another epoch"],
)
async def test_decision_carried_by_a_batch_is_not_sent_separately(
    decided_step: int, term: int, notifications: list[int]
) -> None:
    world = World()
    world.feeding.send_decision(
        SendDecision(1, 7, on(**dict.fromkeys(WHERE.replicas, "host-a")), ())
    )
    await asyncio.sleep(HOLD_S / 2)
    world.feeding.feed(step(9, term=term, decided_step=decided_step))
    await asyncio.sleep(1)
    alone = [request for _, request in world.sent if isinstance(request, vnode_pb2.DecidedRequest)]
    assert [request.step for request in alone] == notifications
    assert len(world.trained()) == 3
    await world.feeding.close()


async def test_decision_without_a_following_batch_is_sent_soon() -> None:
    world = World()
    world.feeding.send_decision(SendDecision(1, 7, WHERE, ()))
    world.feeding.send_decision(SendDecision(1, 8, WHERE, ()))
    assert not world.sent
    await asyncio.sleep(1.5 * HOLD_S)
    assert [request.step for _, request in world.sent] == [8, 8, 8]
    await world.feeding.close()
    world.feeding.send_decision(SendDecision(1, 9, WHERE, ()))
    await world.feeding.close()
    await asyncio.sleep(1)
    assert len(world.sent) == 3


async def test_undelivered_decision_fails_the_next_step() -> None:
    async def answer(host: str, request: Any) -> common_pb2.RefusalCode | None:
        raise UnreachableError("gone")

    world = World(answer)
    world.feeding.send_decision(SendDecision(4, 7, on(fc1="host-a", skip="host-a", loss="host-a")))
    await asyncio.sleep(1)
    (failed,) = world.failed
    assert (failed.term, failed.step, failed.host) == (4, 8, "host-a")
    await world.feeding.close()


async def test_timeout_grows_with_the_batch_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timings, "BYTES_PER_S_MIN", 24)  # one sample a second
    patience: list[float] = []

    world = World()
    hop = world.hop

    async def timed(host: str, request: Any, payload: Any, *, timeout_s: float) -> Any:
        patience.append(timeout_s)
        return await hop(host, request, payload, timeout_s=timeout_s)

    world.hop = timed  # type: ignore[method-assign]
    world.feeding.feed(step(1, samples=100))
    await asyncio.sleep(1)
    await world.feeding.close()
    assert max(patience) > timings.HOP_TIMEOUT_S + 100
