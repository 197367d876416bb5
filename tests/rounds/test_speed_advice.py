"""The one thing that would make a job faster."""

from dataclasses import replace

import pytest

from p2pnet.rounds.planning.round_sizes import LIMITS, Conditions, Workload, choose
from p2pnet.rounds.planning.speed_advice import REMEDIES, speed_advice

LONG = Workload(samples=10**6, batch_size=8, in_step_max=1000, slots=32, steps=0, values=10**6)
SHORT = replace(LONG, samples=4000, in_step_max=8, slots=8)
LAB = Conditions(machines=8, trainers=7.3, speed=1.0, has_aggregator=True)


@pytest.mark.parametrize(
    ("work", "changes", "left_out", "words"),
    [
        (LONG, {}, 0, "more machines would"),  # these are registered already
        (LONG, {}, 2, "2 machines that cannot take part"),
        (LONG, {"trainers": 4.5}, 0, "--registered"),
        (LONG, {"up_bytes_per_s": 100}, 2, "faster network links"),
        (SHORT, {"machines": 4, "trainers": 3.7}, 0, "more machines would"),
        (SHORT, {"trainers": 4.5}, 0, "--registered"),
        (SHORT, {}, 0, "too short to use more"),
        (SHORT, {"machines": 30, "trainers": 27}, 2, "--batch-size 32 would use 30"),
    ],
)
def test_advice_follows_the_limit(work, changes, left_out, words):
    given = replace(LAB, **changes)
    assert words in speed_advice(work, given, choose(work, given), left_out=left_out)


def test_every_limit_has_a_remedy():
    assert REMEDIES.keys() == LIMITS.keys()
