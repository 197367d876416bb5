"""The retention policy for commits: which ones keep their states, and so can be restored.

The last two are always retained, because states can be lost and hosts can be faulty. An owner may
ask for more (`keep` in a spec), to undo damage that is noticed late. Their spacing grows with their
age, so a few commits reach back almost to the beginning, yet a revert loses little good work.

The commit from which the last run began is retained besides, so that a whole run can be undone.
So is, in a public swarm, the last one that needs no trust in a stranger; see `Commit.is_owners`.

Sans-I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Self

from p2pnet.graph.settings import KEEP_MAX, KEEP_MIN
from p2pnet.log.entries import peek
from p2pnet.v1 import log_pb2


@dataclass(frozen=True, slots=True)
class RetainedCommits:
    """A network's retained commits, in order: at most `most`, besides `run_start` and `owners`."""

    most: int = KEEP_MIN
    commits: tuple[log_pb2.Commit, ...] = ()
    run_start: log_pb2.Commit | None = None
    owners: log_pb2.Commit | None = None

    @property
    def last(self) -> log_pb2.Commit | None:
        """The last commit; None if there is none."""
        return self.commits[-1] if self.commits else None

    @property
    def before(self) -> log_pb2.Commit | None:
        """The commit before the last; None if there is none, or it is not retained."""
        return self.commits[-2] if len(self.commits) > 1 else None

    def committed(self, commit: log_pb2.Commit, run_start: log_pb2.Commit | None = None) -> Self:
        """A copy with a new commit and the start of its run. It may evict an earlier commit."""
        kept = [*self.commits, commit]
        if len(kept) > self.most:
            del kept[_index_to_evict([int(earlier.step) for earlier in kept])]
        owners = commit if commit.is_owners else self.owners
        return replace(self, commits=tuple(kept), run_start=run_start, owners=owners)

    def back_to(self, step: int) -> Self:
        """A copy without the commits after `step`, which were undone."""
        kept = tuple(commit for commit in self.commits if commit.step <= step)
        if self.most == KEEP_MIN:  # the states of the commit before it are already deleted
            kept = kept[-1:]
        run_start = self.run_start if self.run_start and self.run_start.step < step else None
        owners = self.owners
        if owners is not None and owners.step > step:
            owners = kept[-1] if kept and kept[-1].is_owners else None
        return replace(self, commits=kept, run_start=run_start, owners=owners)


def _index_to_evict(steps: Sequence[int]) -> int:
    """The index of the commit whose removal leaves the smallest gap relative to its age.

    It is never one of the last two.
    """
    before = (0, *steps)
    return min(
        range(len(steps) - KEEP_MIN),
        key=lambda at: (steps[at + 1] - before[at]) / (steps[-1] - before[at]),
    )


def retention_of(graph: bytes) -> int:
    """How many commits a network retains, read from its graph without validating that."""
    keep = peek(graph, "keep")
    return min(max(keep, KEEP_MIN), KEEP_MAX) if type(keep) is int else KEEP_MIN
