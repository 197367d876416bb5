"""Which commits a network retains as training continues."""

from __future__ import annotations

from itertools import pairwise

import pytest
from small_network import small_graph

from p2pnet.errors import SpecError
from p2pnet.log.retained_commits import RetainedCommits, retention_of
from p2pnet.v1 import log_pb2


def steps_of(kept: RetainedCommits) -> list[int]:
    return [int(commit.step) for commit in kept.commits]


@pytest.mark.parametrize(("most", "too_far"), [(2, 2000), (4, 100), (8, 8), (16, 3)])
def test_retained_commits_reach_far_back(most: int, too_far: float) -> None:
    """However long ago the damage happened, a revert undoes little more than the steps since."""
    kept = RetainedCommits(most)
    for number in range(1, 2001):
        kept = kept.committed(log_pb2.Commit(step=20 * number))
        steps = steps_of(kept)
        assert len(steps) == min(most, number)
        assert steps[-2:] == [20 * index for index in (number - 1, number) if index]
        for good, spoiled in pairwise([0, *steps[:-1]]):
            assert steps[-1] - good <= too_far * (steps[-1] - spoiled)


def test_undone_commits_are_not_retained() -> None:
    kept = RetainedCommits(5)
    for step in (20, 40, 60, 80):
        kept = kept.committed(log_pb2.Commit(step=step))
    assert steps_of(kept.back_to(40)) == [20, 40]
    assert kept.back_to(40).before == log_pb2.Commit(step=20)


def test_spec_sets_the_number_of_retained_commits() -> None:
    assert retention_of(small_graph().to_json()) == 2
    assert retention_of(small_graph(keep=9).to_json()) == 9
    for damaged in (b"", b'"keep":', b'["keep":3]', b'{"keep":"9"}', b'{"keep":-1}'):
        assert retention_of(damaged) == 2
    with pytest.raises(SpecError, match="keep must be a number of commits, 2 to 16, not 17"):
        small_graph(keep=17)
