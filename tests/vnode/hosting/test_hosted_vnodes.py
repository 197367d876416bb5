"""A network's VNodes on a host: failures there or around them, and their reports."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hosting import ORDER, allocate, feed, network_of, place, training_input
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import PendingCall
from small_network import batch, plain, small_graph, submit, train

from p2pnet.errors import ResourceError
from p2pnet.graph.settings import BATCH_MAX
from p2pnet.hops.refusals import REASON_CHARS_MAX
from p2pnet.v1 import common_pb2, orchestrator_pb2, pnode_pb2, vnode_pb2
from p2pnet.vnode.training import step_events
from p2pnet.vnode.training.stage_runner import StageRunner
from p2pnet.vnode.training.step import StepCore
from p2pnet.vnode.training.step_events import Decided, Report

pytestmark = pytest.mark.runs_on("virtual asyncio")

GRAPH = small_graph()
NETWORK = network_of(GRAPH)
HERE = dict.fromkeys(ORDER, "a")
# stages alternate between a and c: fc1; act, fc2, skip; out, loss
APART = HERE | {"act": "c", "out": "c"}


def reports(swarm: MemorySwarm) -> list[Any]:
    return [call.request for call in swarm.sent_calls if call.method == "Orchestrator/Report"]


@pytest.mark.runs_on("virtual asyncio", limit_s=100)
async def test_each_host_reports_once_and_the_loss_host_adds_metrics(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        await place(swarm, GRAPH, APART, by="b")
        await feed(swarm, GRAPH, APART, batch(1))
        await swarm.until(lambda: len(reports(swarm)) >= 2)
        await asyncio.sleep(5)
        reported = {tuple(report.vnodes): report.held for report in reports(swarm)}
        assert sorted(reported) == [("act", "out"), ("fc1", "fc2", "skip", "loss")]
        assert len(reports(swarm)) == 2
        assert all(report.id.step == 1 and report.HasField("held") for report in reports(swarm))
        loss = reported["fc1", "fc2", "skip", "loss"]
        assert loss.loss == pytest.approx(plain(1)[1][0])
        assert loss.samples == 4
        assert reported["act", "out"].samples == 0


@pytest.mark.runs_on("virtual asyncio", limit_s=100)
async def test_failing_component_is_reported_and_waits_for_a_new_term(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(self: StageRunner, *args: Any) -> Any:
        raise RuntimeError("the adder caught fire")

    monkeypatch.setattr(StageRunner, "do_backward", broken)

    async with MemorySwarm(tmp_path, "ab") as swarm:
        await place(swarm, GRAPH, HERE, by="b")
        await feed(swarm, GRAPH, HERE, batch(1))
        await swarm.until(lambda: reports(swarm))
        [reported] = reports(swarm)
        assert reported.vnode == "fc1"  # the first of the stage
        assert reported.failure.reason == "RuntimeError: the adder caught fire"
        assert not reported.failure.bad_input
        assert reported.failure.host == ""
        request = training_input(GRAPH, "loss", "y", batch(2)[1], step=1)
        reply, _ = await swarm.ask_hop("a", *request)
        assert reply.refusal.code == common_pb2.REFUSAL_CODE_FAILED
        assert "the adder caught fire" in reply.refusal.detail
        described = await swarm.ask("a", pnode_pb2.DescribeRequest())
        assert {row.vnode: row.error for row in described.vnodes if row.error} == {
            "fc1": "RuntimeError: the adder caught fire"
        }
        # A new term restarts it.
        monkeypatch.undo()
        await place(swarm, GRAPH, HERE, by="b", term=2)
        await feed(swarm, GRAPH, HERE, batch(1), term=2)
        await swarm.until(lambda: len(reports(swarm)) == 2)


async def test_host_whose_vnode_fails_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a whole swarm, the failing host is excluded for a while, and no bit changes."""
    real = StageRunner.do_backward
    failed: list[str] = []

    def once(self: StageRunner, stage: int, step: int, *args: Any) -> Any:
        if "fc2" in self.stages[stage].nodes and step == 5 and not failed:
            failed.append("fc2")
            raise ResourceError("not enough memory for fc2")
        return real(self, stage, step, *args)

    monkeypatch.setattr(StageRunner, "do_backward", once)

    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        before = {
            location.vnode: location.host for location in (await session.status(network)).locations
        }
        trained = await train(session, network, 8)
        assert trained.digest == plain(8)[0]
        [recovery] = trained.recoveries
        assert recovery.endswith(": not enough memory for fc2")
        after = {
            location.vnode: location.host for location in (await session.status(network)).locations
        }
        assert before["fc2"] not in after.values()


@pytest.mark.runs_on("virtual asyncio", limit_s=100)
async def test_unreachable_host_is_reported_to_the_orchestrator(tmp_path: Path) -> None:
    hosts = HERE | {"act": "c"}

    async with MemorySwarm(tmp_path, "abc") as swarm:
        await place(swarm, GRAPH, hosts, by="b")
        swarm.kill(swarm["c"].peer_id)
        await feed(swarm, GRAPH, hosts, batch(1))
        await swarm.until(lambda: reports(swarm))
        [reported] = reports(swarm)
        assert reported.vnode == "fc1"
        assert reported.failure.host == swarm["c"].peer_id
        assert reported.failure.reason.startswith("act: ")


@pytest.mark.runs_on("virtual asyncio", limit_s=100)
async def test_unreachable_orchestrator_does_not_stop_the_host(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        await place(swarm, GRAPH, HERE, by="b")
        swarm.kill(swarm["b"].peer_id)
        await feed(swarm, GRAPH, HERE, batch(1))
        await asyncio.sleep(10)
        await feed(swarm, GRAPH, HERE, batch(2), step=2)  # implies that step 1 is decided
        await asyncio.sleep(10)
        described = await swarm.ask("a", pnode_pb2.DescribeRequest())
        assert {row.step for row in described.vnodes} == {1}
        assert not any(row.error for row in described.vnodes)


async def test_batch_too_far_ahead_must_be_resent(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        await allocate(swarm, "a", GRAPH)
        request = training_input(GRAPH, "fc1", "x", batch(9)[0], step=9, decided_step=0)
        reply, _ = await swarm.ask_hop("a", *request)
        assert reply.refusal.code == common_pb2.REFUSAL_CODE_BUSY
        twice = training_input(GRAPH, "fc1", "x", batch(1)[0])
        for _ in range(2):
            reply, _ = await swarm.ask_hop("a", *twice)
            assert not reply.HasField("refusal")
        other = training_input(GRAPH, "fc1", "x", batch(2)[0])
        reply, _ = await swarm.ask_hop("a", *other)
        assert reply.refusal.code == common_pb2.REFUSAL_CODE_BAD_REQUEST
        assert "two different tensors" in reply.refusal.detail


@pytest.mark.runs_on("virtual asyncio", limit_s=100)
async def test_concurrent_saves_get_the_same_state(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        await place(swarm, GRAPH, HERE, by="b")
        await feed(swarm, GRAPH, HERE, batch(1))
        await swarm.until(lambda: len(reports(swarm)) == 1)
        request = vnode_pb2.SaveRequest(network_id=NETWORK, term=1, step=1, vnodes=ORDER)
        one, two = await asyncio.gather(*(swarm.ask("a", request, by="b") for _ in "ab"))
        assert not one.HasField("refusal"), one.refusal
        assert dict(one.states) == dict(two.states)


@pytest.mark.runs_on("virtual asyncio", limit_s=100)
async def test_results_of_an_ended_term_are_discarded(tmp_path: Path) -> None:
    """A VNode's late result for an older term is neither sent nor reported."""

    async with MemorySwarm(tmp_path, "ab") as swarm:
        await place(swarm, GRAPH, HERE, by="b")
        late = asyncio.ensure_future(feed(swarm, GRAPH, HERE, batch(1)))
        await swarm.until(lambda: reports(swarm))
        await place(swarm, GRAPH, HERE, by="b", term=2)
        count = len(reports(swarm))
        await asyncio.gather(late, return_exceptions=True)
        await asyncio.sleep(20)
        assert len(reports(swarm)) == count


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"tensor_digest": b"1" * 32}, "does not match its digest"),
        ({"direction": vnode_pb2.DIRECTION_UNSPECIFIED}, "no valid direction"),
        (
            {"tensor": common_pb2.Tensor(dtype=common_pb2.DTYPE_FLOAT32, shape=[4, 6])},
            "codec 0 does not support",
        ),
    ],
)
async def test_malformed_training_message_is_refused(
    tmp_path: Path, changes: dict[str, Any], why: str
) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        await allocate(swarm, "a", GRAPH)
        request = training_input(GRAPH, "fc1", "x", np.zeros((4, 6), np.float32), **changes)
        reply, _ = await swarm.ask_hop("a", *request)
        assert reply.refusal.code == common_pb2.REFUSAL_CODE_BAD_REQUEST
        assert why in reply.refusal.detail


Message = tuple[vnode_pb2.TrainRequest, Any]


def with_header(**changes: Any) -> Message:
    return training_input(GRAPH, "fc1", "x", batch(1)[0], **changes)


def with_tensor(array: Any, **changes: Any) -> Message:
    return training_input(GRAPH, "fc1", "x", array, **changes)


REFUSED_BY_HEAD = {
    "too many samples": with_tensor(np.zeros((BATCH_MAX + 1, 6), np.float32)),
    "other samples": with_tensor(np.zeros((4, 7), np.float32)),
    "another dtype": with_tensor(np.zeros((4, 6), np.float64)),
    "another place": with_header(slot=1),
    "another direction": with_header(direction=vnode_pb2.DIRECTION_BACKWARD),
    "a micro-batch too many": with_header(
        id=vnode_pb2.StepId(network_id=NETWORK, term=1, step=1, micro_batch=1)
    ),
    "a step too far ahead": with_header(step=9, decided_step=0),
    "decided too early": with_header(decided_step=1),
    "another tensor than before": with_header(tensor_digest=b"1" * 32),
}
CODES = {"a step too far ahead": "BUSY", "too many samples": "TOO_LARGE"}


@pytest.mark.parametrize("what", REFUSED_BY_HEAD)
async def test_tensor_with_an_invalid_header_is_not_decoded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, what: str
) -> None:
    def decode(*args: Any, **kwargs: Any) -> Any:
        raise AssertionError("decoded")

    async with MemorySwarm(tmp_path, "a") as swarm:
        await allocate(swarm, "a", GRAPH)

        async def give(message: Message) -> common_pb2.Refusal:
            return (await swarm.ask_hop("a", *message))[0].refusal

        if what == "another tensor than before":
            assert (await give(with_header())).code == 0
        monkeypatch.setattr(step_events, "decode", decode)
        refused = await give(REFUSED_BY_HEAD[what])
        code = CODES.get(what, "BAD_REQUEST")
        assert refused.code == common_pb2.RefusalCode.Value(f"REFUSAL_CODE_{code}")
        if what == "too many samples":
            assert refused.detail == (
                "fc1 takes batches of at most 1024 samples (24576 bytes of x), but this one "
                "has 1025 (24600 bytes)"
            )


@pytest.mark.runs_on("virtual asyncio", limit_s=100)
async def test_duplicate_or_late_tensor_is_not_decoded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    decoded: list[Any] = []
    real = step_events.decode

    def counted(tensor: common_pb2.Tensor, payload: Any, *, bytes_max: int) -> Any:
        decoded.append(bytes_max)
        return real(tensor, payload, bytes_max=bytes_max)

    monkeypatch.setattr(step_events, "decode", counted)

    async with MemorySwarm(tmp_path, "ab") as swarm:
        await place(swarm, GRAPH, HERE, by="b")
        for _ in range(3):
            await feed(swarm, GRAPH, HERE, batch(1))
        await swarm.until(lambda: len(reports(swarm)) == 1)
        await feed(swarm, GRAPH, HERE, batch(2), step=2)
        await asyncio.sleep(5)
        await feed(swarm, GRAPH, HERE, batch(1))
        # "x" goes to two VNodes and "y" to one, in two steps
        assert sorted(decoded) == sorted([BATCH_MAX * 24] * 4 + [BATCH_MAX * 8] * 2)


@pytest.mark.runs_on("virtual asyncio", limit_s=100)
async def test_largest_batch_is_accepted(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        await place(swarm, GRAPH, HERE, by="b")
        await feed(swarm, GRAPH, HERE, batch(1, BATCH_MAX))
        await swarm.until(lambda: len(reports(swarm)) == 1)
        [reported] = reports(swarm)
        assert reported.held.samples == BATCH_MAX


@pytest.mark.runs_on("virtual asyncio", limit_s=100)
@pytest.mark.parametrize("how", ["a new epoch", "dropped"])
async def test_pending_save_fails_when_its_term_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        await place(swarm, GRAPH, HERE, by="b")
        await feed(swarm, GRAPH, HERE, batch(1))
        await swarm.until(lambda: len(reports(swarm)) == 1)
        compute, asked = swarm["a"].host.compute, asyncio.Event()
        real = compute.run

        async def run(fn: Any, *args: Any) -> Any:
            if fn.__name__ == "do_save":
                asked.set()
                await asyncio.sleep(1000)
            return await real(fn, *args)

        monkeypatch.setattr(compute, "run", run)
        request = vnode_pb2.SaveRequest(network_id=NETWORK, term=1, step=1, vnodes=["fc1"])
        saving = [asyncio.ensure_future(swarm.ask("a", request, by="b")) for _ in range(2)]
        await asked.wait()
        began = swarm.loop.time()
        if how == "dropped":
            drop = pnode_pb2.DropRequest(network_id=NETWORK, term=1)
            await swarm.ask("a", drop, by="b")
        else:
            await place(swarm, GRAPH, HERE, by="b", term=2)
        for reply in await asyncio.gather(*saving):
            assert reply.refusal.code == common_pb2.REFUSAL_CODE_STALE_TERM
            assert "term 1 of small has ended" in reply.refusal.detail
        assert swarm.loop.time() < began + 1


@pytest.mark.runs_on("virtual asyncio", limit_s=100)
async def test_any_number_of_effects_is_performed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on a host with thousands of VNodes."""

    async with MemorySwarm(tmp_path, "ab") as swarm:
        await place(swarm, GRAPH, HERE, by="b")
        hosted_vnodes = swarm["a"].host._hosted._present[NETWORK]
        many = [Report(1, None)] * 3000
        with monkeypatch.context() as patched:
            patched.setattr(StepCore, "handle", lambda core, event, now: many)
            hosted_vnodes.feed(Decided(1, 0))
        await swarm.until(lambda: len(reports(swarm)) == len(many))


@pytest.mark.runs_on("virtual asyncio", limit_s=100)
async def test_error_messages_are_truncated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(self: StageRunner, *args: Any) -> Any:
        raise ResourceError("not enough " * 100_000)

    monkeypatch.setattr(StageRunner, "do_backward", broken)

    async with MemorySwarm(tmp_path, "ab") as swarm:
        await place(swarm, GRAPH, HERE, by="b")
        await feed(swarm, GRAPH, HERE, batch(1))
        await swarm.until(lambda: reports(swarm))
        described = await swarm.ask("a", pnode_pb2.DescribeRequest())
        [error] = [row.error for row in described.vnodes if row.error]
        assert error == reports(swarm)[0].failure.reason
        assert len(error) == REASON_CHARS_MAX


@pytest.mark.runs_on("virtual asyncio", limit_s=100)
async def test_host_does_not_resend_a_lost_report(tmp_path: Path) -> None:
    """The orchestrator detects the stall; see its tests."""

    async with MemorySwarm(tmp_path, "ab") as swarm:
        seen: list[PendingCall] = []

        def lose(call: PendingCall) -> None:
            if call.method == "Orchestrator/Report":
                seen.append(call)
                raise ResourceError("lost")

        swarm.before.append(lose)
        await place(swarm, GRAPH, HERE, by="b")
        await feed(swarm, GRAPH, HERE, batch(1))
        await asyncio.sleep(30)
        assert len(seen) == 1
        assert all(isinstance(call.request, orchestrator_pb2.ReportRequest) for call in seen)
