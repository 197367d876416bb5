"""A volunteer computes at low priority, and a trusted or dedicated node at normal priority."""

import os
from types import SimpleNamespace

import psutil
import pytest

from p2pnet.node.priority import NodePriority
from p2pnet.platforms import priorities, system

NORMAL = priorities.Priority(0)
LOW = priorities.lowered(NORMAL)


class Process:
    """Stands in for the operating system."""

    priority = NORMAL
    may_raise = True

    def apply(self, priority: priorities.Priority) -> bool:
        if priority == LOW or self.may_raise:
            self.priority = priority
        return self.priority == priority


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Process:
    process = Process()
    monkeypatch.setattr(priorities, "current", lambda: process.priority)
    monkeypatch.setattr(priorities, "apply", process.apply)
    return process


def test_dedicated_node_keeps_its_priority(process: Process) -> None:
    NodePriority(lambda: False, is_dedicated=True).before_computing()
    assert process.priority == NORMAL


def test_founder_keeps_its_priority_while_it_is_trusted(process: Process) -> None:
    process.may_raise = is_trusted = False
    node = NodePriority(lambda: is_trusted, is_dedicated=False)
    node.review(is_paused=False)
    is_trusted = True
    node.before_computing()
    assert process.priority == NORMAL
    is_trusted = False
    node.before_computing()
    assert process.priority == LOW


def test_paused_volunteer_has_normal_priority_until_it_computes(process: Process) -> None:
    node = NodePriority(lambda: False, is_dedicated=False)
    for _ in range(2):
        node.before_computing()
        node.review(is_paused=False)
        assert process.priority == LOW
        node.review(is_paused=True)
        assert process.priority == NORMAL


@pytest.mark.parametrize("may_raise", [True, False])
def test_promoted_volunteer_raises_its_priority_or_asks_once_for_a_restart(
    process: Process, caplog: pytest.LogCaptureFixture, may_raise: bool
) -> None:
    process.may_raise, is_trusted = may_raise, False
    node = NodePriority(lambda: is_trusted, is_dedicated=False)
    node.before_computing()
    is_trusted = True
    for _ in range(2):
        node.review(is_paused=False)
    assert process.priority == (NORMAL if may_raise else LOW)
    assert caplog.text.count("restart it") == (0 if may_raise else 1)


@pytest.mark.parametrize(("niceness", "user_s"), [(0, 30.0), (10, 20.0)])
def test_own_work_is_not_load_at_either_priority(
    monkeypatch: pytest.MonkeyPatch, niceness: int, user_s: float
) -> None:
    monkeypatch.setattr(system, "IS_LINUX", True)
    monkeypatch.setattr(psutil.Process, "nice", lambda process: niceness)
    monkeypatch.setattr(os, "times", lambda: SimpleNamespace(user=10.0))
    assert priorities.other_programs_cpu_s(SimpleNamespace(user=user_s)) == 20.0
