"""A job's step count moves within rounds and falls only with a reason; its time left is right."""

import pytest

from p2pnet.orchestrator.training.job_progress import (
    SETBACK_SHOWN_S,
    ProgressTracker,
    steps_computed,
)
from p2pnet.v1.log_pb2 import JobBegin
from p2pnet.v1.orchestrator_pb2 import RoundStatus

BEGIN = JobBegin(after_step=100, steps=40, batch_size=8)


def in_round(after: int, samples: int, **more: object) -> RoundStatus:
    return RoundStatus(after_step=after, trainers=[{"trained": samples}], **more)


@pytest.fixture
def tracker() -> ProgressTracker:
    return ProgressTracker(BEGIN, 100, 0.0, is_inherited=False)


@pytest.mark.parametrize(("after", "done"), [(100, 5), (105, 7), (115, 17), (139, 40)])
def test_count_includes_rounds_that_are_not_committed_yet(after: int, done: int) -> None:
    assert steps_computed(BEGIN, 105, in_round(after, 16)) == done


def test_count_ignores_the_rounding_at_a_rounds_end(tracker: ProgressTracker) -> None:
    tracker.observe(100, in_round(100, 84), 1.0)
    tracker.observe(100, in_round(110, 0), 2.0)
    assert (tracker.progress(2.0).steps_done, tracker.progress(2.0).setback) == (10.5, "")


def test_only_a_repeated_round_is_called_repeated(tracker: ProgressTracker) -> None:
    tracker.observe(100, in_round(100, 90), 1.0)
    tracker.observe(100, in_round(110, 0), 2.0)
    assert (tracker.progress(2.0).steps_done, tracker.progress(2.0).setback) == (11.25, "")
    tracker.observe(100, in_round(100, 0), 3.0)
    assert tracker.progress(3.0).setback.endswith("11 to 0: a round had to be repeated")


def test_setback_is_explained_until_it_is_made_up_for(tracker: ProgressTracker) -> None:
    tracker.observe(100, in_round(120, 64, lost_work="pc1 has left"), 1.0)
    for now, samples in ((2.0, 0), (3.0 + SETBACK_SHOWN_S, 16)):
        tracker.observe(100, in_round(126, samples), now)
        assert tracker.progress(now).setback == "it went back from step 28 to 26: pc1 has left"
    tracker.observe(100, in_round(126, 24), 100.0)
    assert not tracker.progress(100.0).setback


def test_recovery_and_takeover_are_explained(tracker: ProgressTracker) -> None:
    tracker.observe(117, RoundStatus(), 1.0)
    tracker.interrupted("a host has failed")
    tracker.observe(110, RoundStatus(), 2.0)
    assert tracker.progress(2.0).setback.endswith("17 to 10: a host has failed")
    successor = ProgressTracker(BEGIN, 110, 0.0, is_inherited=True)
    assert successor.progress(0.0).setback.startswith("it continues from step 10,")


def test_measured_speed_replaces_a_wrong_forecast(tracker: ProgressTracker) -> None:
    left_s = []
    for step in range(41):
        now = 500.0 + 10 * step  # after a long loading
        tracker.observe(100, in_round(100, 8 * step, seconds_left=1200, finish_s=7), now)
        left_s.append(tracker.progress(now).seconds_left)
    assert left_s[:2] == [1200, 1170]
    assert left_s[8:] == pytest.approx([10 * (40 - step) + 7 for step in range(8, 41)])
