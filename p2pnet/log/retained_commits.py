"""The commits that a network can return to: those whose states are kept. Pure.

The last two always are, as states can be lost, and hosts can lie. An owner may want more of them
(`keep` in a spec), to undo what was noticed late. These are the further apart the older they are:
so a few reach back almost to the beginning, and little that was right is undone as well.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Self

from p2pnet.graph.draft import KEEP_MAX, KEEP_MIN
from p2pnet.log.entries import peek
from p2pnet.v1 import log_pb2


@dataclass(frozen=True, slots=True)
class RetainedCommits:
    """The commits of a network whose states are kept, in order; `most`: how many there may be."""

    most: int = KEEP_MIN
    commits: tuple[log_pb2.Commit, ...] = ()

    @property
    def last(self) -> log_pb2.Commit | None:
        """The last commit; None if there is none."""
        return self.commits[-1] if self.commits else None

    @property
    def before(self) -> log_pb2.Commit | None:
        """The one before it; None if there is none, or its states are not kept."""
        return self.commits[-2] if len(self.commits) > 1 else None

    def committed(self, commit: log_pb2.Commit) -> Self:
        """A copy with a new commit, for which an earlier one may be given up."""
        kept = [*self.commits, commit]
        if len(kept) > self.most:
            del kept[_least_missed([int(it.step) for it in kept])]
        return replace(self, commits=tuple(kept))

    def back_to(self, step: int) -> Self:
        """Without the commits after that of `step`, which are undone."""
        kept = tuple(it for it in self.commits if it.step <= step)
        if self.most == KEEP_MIN:  # nobody has the states of the one before it any more
            kept = kept[-1:]
        return replace(self, commits=kept)


def _least_missed(steps: Sequence[int]) -> int:
    """The index of the commit that leaves the smallest gap for its age; never of the last two."""
    before = (0, *steps)
    return min(
        range(len(steps) - KEEP_MIN),
        key=lambda at: (steps[at + 1] - before[at]) / (steps[-1] - before[at]),
    )


def retention_of(graph: bytes) -> int:
    """How many commits a network keeps, by its compiled graph, without checking the rest."""
    keep = peek(graph, "keep")
    return min(max(keep, KEEP_MIN), KEEP_MAX) if type(keep) is int else KEEP_MIN
