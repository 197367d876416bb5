"""All hosts derive the same ids for a step, and sample the same steps, without communication."""

from __future__ import annotations

import os

import pytest

from p2pnet.hops.spans import Span, Spans


class Host:
    """One host's sampler and exported spans."""

    def __init__(self) -> None:
        self.now = 0.0
        self.written: list[Span] = []
        self.spans = Spans(self.written.append, lambda: self.now)

    def chosen(self, steps: int, gap_s: float, first: int = 1) -> list[int]:
        """The sampled steps among this many."""
        found = []
        for step in range(first, first + steps):
            self.now += gap_s
            if self.spans.step("n", step) is not None:
                found.append(step)
            # stable when repeated
            assert (self.spans.step("n", step) is not None) == (step in found)
        return found


def test_two_hosts_write_into_one_trace() -> None:
    one, other = Host(), Host()
    step = one.spans.step("n", 1)
    assert step is not None
    step.ended("step", 5, {})
    there = other.spans.step("n", 1)
    assert there is not None
    there.below("forward", "b").ended("forward fc1", 6, {"step": 1}, peer="b", failed="NaN")
    there.below("forward", "c").ended("forward fc1", 6, {}, peer="c")
    [root] = one.written
    below, also = other.written
    assert (len(root.trace), len(root.id), root.parent) == (16, 8, b"")
    assert (below.trace, below.parent) == (root.trace, root.id)
    assert len({root.id, below.id, also.id}) == 3
    assert (below.peer, below.failed, below.fields) == ("b", "NaN", {"step": 1})
    assert below.ended_ns > below.began_ns == 6
    another = Host().spans.step("m", 1)
    assert another is not None
    assert another.trace != root.trace


@pytest.mark.parametrize("gap_s", [0.001, 0.02, 0.3, 5.0])
def test_only_a_few_steps_per_second_are_traced(gap_s: float) -> None:
    host = Host()
    steps = max(20, round(60 / gap_s))
    found = host.chosen(steps, gap_s)
    assert len(found) <= 3 + 2 * steps * gap_s  # at most two a second
    assert len(found) >= min(steps, steps * gap_s) / 2
    # There is no burst after a pause, or when steps become faster.
    host.now += 3600
    assert len(host.chosen(100, 0.001, first=steps + 1)) <= 5


def test_hosts_with_different_rates_sample_the_same_steps() -> None:
    quick, slow = Host().chosen(10_000, 0.01), Host().chosen(10_000, 0.03)
    assert set(quick[5:]) < set(slow)


def test_only_a_few_requests_per_second_are_traced() -> None:
    host, found = Host(), 0
    for _ in range(6000):
        host.now += 0.01
        found += host.spans.answer("n", os.urandom(16)) is not None
    assert 10 < found < 180
