"""The gateway restarts failed tasks and waits for its node, in virtual time."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import cast

import pytest

from p2pnet.client.session import Session
from p2pnet.errors import LocalError, RefusedError, UsageError
from p2pnet.hivemind.supervision import NodeMonitor, supervise
from p2pnet.v1 import control_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

PATIENCE_S = 60.0


class FakeSession:
    """A node that answers while `there`."""

    there = True

    async def ask_node(self, *_: object, timeout_s: float) -> control_pb2.InfoReply:
        if not self.there:
            raise UsageError("nobody listens")
        return control_pb2.InfoReply(peer_id="me")


class FakeSwarm:
    """A swarm that the test switches up or down."""

    def __init__(self) -> None:
        self.event = asyncio.Event()
        self.event.set()

    @property
    def is_up(self) -> bool:
        return self.event.is_set()

    async def up(self) -> None:
        await self.event.wait()


class Part:
    """A task that raises each of these errors in turn, and then runs forever."""

    def __init__(self, *errors: Exception) -> None:
        self._errors = list(errors)
        self.began_at: list[float] = []

    async def run(self) -> None:
        self.began_at.append(now())
        if self._errors:
            raise self._errors.pop(0)
        await asyncio.Event().wait()


def now() -> float:
    return asyncio.get_running_loop().time()


def node_of(session: FakeSession) -> NodeMonitor:
    return NodeMonitor(cast(Session, session), Path("/data"), PATIENCE_S)


async def test_a_failed_task_is_restarted(caplog: pytest.LogCaptureFixture) -> None:
    node = node_of(FakeSession())
    await node.check()
    part = Part(RefusedError("not now"), ExceptionGroup("some", [RefusedError("not yet")]))
    keeping = asyncio.create_task(supervise("greeting", part.run, node, FakeSwarm()))
    await asyncio.sleep(100)
    assert not keeping.done()
    keeping.cancel()
    await asyncio.wait([keeping])
    began_at = part.began_at
    assert len(began_at) == 3
    assert 0.9 <= began_at[1] - began_at[0] <= 1.0
    assert 1.8 <= began_at[2] - began_at[1] <= 2.0
    messages = [
        record.getMessage() for record in caplog.records if record.levelno == logging.WARNING
    ]
    assert messages == [
        "greeting failed: not now; retrying in 1 s",
        "greeting failed: not yet; retrying in 2 s",
    ]


async def test_a_bug_is_logged_as_an_internal_error(caplog: pytest.LogCaptureFixture) -> None:
    node = node_of(FakeSession())
    await node.check()
    keeping = asyncio.create_task(supervise("x", Part(KeyError("k")).run, node, FakeSwarm()))
    await asyncio.sleep(10)
    keeping.cancel()
    await asyncio.wait([keeping])
    assert "internal error (KeyError: 'k')" in caplog.text


async def test_a_task_that_fails_during_shutdown_is_not_restarted(
    caplog: pytest.LogCaptureFixture,
) -> None:
    begun = []

    async def run() -> None:
        begun.append(now())
        try:
            await asyncio.Event().wait()
        finally:
            raise RefusedError("the end went wrong")

    node = node_of(FakeSession())
    await node.check()
    keeping = asyncio.create_task(supervise("x", run, node, FakeSwarm()))
    await asyncio.sleep(10)
    keeping.cancel()
    await asyncio.wait([keeping], timeout=100)
    assert keeping.cancelled()
    assert len(begun) == 1
    assert "x failed during shutdown: the end went wrong" in caplog.text


async def test_nothing_is_restarted_or_logged_while_the_swarm_is_down(
    caplog: pytest.LogCaptureFixture,
) -> None:
    node, swarm = node_of(FakeSession()), FakeSwarm()
    await node.check()
    swarm.event.clear()
    part = Part()
    keeping = asyncio.create_task(supervise("x", part.run, node, swarm))
    await asyncio.sleep(1000)
    assert part.began_at == []
    swarm.event.set()
    up_at = now()
    await asyncio.sleep(10)
    keeping.cancel()
    await asyncio.wait([keeping])
    assert part.began_at[0] == up_at
    assert caplog.records == []


async def test_tasks_wait_quietly_while_the_node_is_down(
    caplog: pytest.LogCaptureFixture,
) -> None:
    session = FakeSession()
    node = node_of(session)
    await node.check()
    watching = asyncio.create_task(node.watch())
    await asyncio.sleep(1)
    session.there = False
    part = Part(UsageError("the node is gone"))
    keeping = asyncio.create_task(supervise("x", part.run, node, FakeSwarm()))
    await asyncio.sleep(30)
    assert len(part.began_at) == 1
    session.there = True
    await asyncio.sleep(5)
    for task in (keeping, watching):
        task.cancel()
    await asyncio.wait([keeping, watching])
    assert len(part.began_at) == 2
    messages = [record.getMessage() for record in caplog.records]
    assert messages == [
        "the node in /data does not answer; waiting for up to 60 s",
        "the node in /data is back",
    ]


async def test_the_gateway_stops_if_the_node_stays_down() -> None:
    session = FakeSession()
    node = node_of(session)
    await node.check()
    began = now()
    watching = asyncio.create_task(node.watch())
    await asyncio.sleep(1)
    session.there = False
    with pytest.raises(LocalError, match=r"the node in /data has been gone for 6\d s"):
        await watching
    assert PATIENCE_S <= now() - began <= PATIENCE_S + 5


async def test_a_missing_node_is_reported() -> None:
    session = FakeSession()
    session.there = False
    with pytest.raises(UsageError, match="the node in /data does not answer: nobody listens"):
        await node_of(session).check()
