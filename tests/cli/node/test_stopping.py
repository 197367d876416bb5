"""`leave` waits for a node as long as that works, and gives up on one that hangs."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from p2pnet.cli.node import stopping
from p2pnet.errors import ResourceError
from p2pnet.node.timings import DRAIN_WAIT_S
from p2pnet.v1.control_pb2 import LeaveReply


@pytest.mark.parametrize(
    ("cpu_share", "needs_s", "waited_s"),
    [(0.0, 20, 20), (0.5, 300, 300), (0.0, 300, DRAIN_WAIT_S), (1.0, 9000, stopping.STOP_S_MAX)],
)
def test_the_deadline_follows_the_nodes_progress(
    monkeypatch: pytest.MonkeyPatch, cpu_share: float, needs_s: float, waited_s: float
) -> None:
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    clock.sleep = lambda _: setattr(clock, "now", clock.now + 1)

    def cpu_s(process: object) -> float | None:
        return 100 + cpu_share * clock.now if process and clock.now < needs_s else None

    reply = LeaveReply(pid=os.getpid(), created_at=psutil.Process().create_time())
    monkeypatch.setattr(stopping, "time", clock)
    monkeypatch.setattr(stopping, "_cpu_s", cpu_s)
    monkeypatch.setattr(stopping, "_is_locked", lambda _: clock.now < 10)
    monkeypatch.setattr(stopping, "_ask_to_leave", lambda _: reply)
    if needs_s == waited_s:
        stopping.stop_node(Path("node"))
    else:
        with pytest.raises(ResourceError, match=f"end the process {os.getpid()}"):
            stopping.stop_node(Path("node"))
    assert waited_s <= clock.now <= waited_s + 1


def test_the_same_pid_in_another_container_is_not_waited_for() -> None:
    assert stopping._process_of(LeaveReply(pid=os.getpid(), created_at=1.0)) is None
