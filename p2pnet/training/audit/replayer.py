"""The interface through which an audit replays commits, whatever the training strategy."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

import numpy as np

from p2pnet.client.log_reading import states_after
from p2pnet.compute.state import decode_state
from p2pnet.errors import NotFoundError, UnreachableError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.jobs import NO_TERMS, TrainingTerms
from p2pnet.training.audit.audited_run import Audit, AuditedRun
from p2pnet.v1 import common_pb2, log_pb2
from p2pnet.vnode.executor import ComputePool


@dataclass(frozen=True, slots=True)
class Commit:
    """A commit, with what an audit needs to know about it."""

    step: int
    states: Mapping[str, common_pb2.BlobRef]
    terms: TrainingTerms = NO_TERMS  # the learning rate and schedule up to this commit
    term: int = 0
    loss: float | None = None  # of the step
    log: log_pb2.Commit = field(default_factory=log_pb2.Commit)
    hosts: Mapping[str, str] = field(default_factory=dict)  # by VNode; other hosts map to ""


class Replayer(ABC):
    """Replays the unit of training of one strategy, from one commit to the next."""

    def __init__(self, run: AuditedRun, graph: CompiledGraph, compute: ComputePool) -> None:
        self.run, self.graph, self.compute = run, graph, compute
        self.session, self.network = run.data.network.session, run.data.network.info

    @abstractmethod
    async def read_commits(self) -> list[Commit]:
        """Returns the valid commits that the log still has, oldest first."""

    @abstractmethod
    def has_todays_rules(self, commit: Commit) -> bool:
        """Whether this release's arithmetic has made a commit.

        Before 0.7.0 a commit has no protocol version, and its network's label tells its rules.
        """

    @abstractmethod
    async def start(self, commits: Sequence[Commit], resources: AsyncExitStack) -> None:
        """Loads the data and the states of the first of these commits."""

    @abstractmethod
    async def replay(self, before: Commit, commit: Commit) -> Audit | None:
        """Replays up to the next commit. Returns a result only if that commit is wrong."""

    @abstractmethod
    def summary(self, first: Commit, last: Commit) -> Audit:
        """Returns the result if no commit was found to be wrong."""

    async def all_states(self, commit: Commit, vnodes: Sequence[str] = ()) -> dict[str, bytes]:
        """Like `states`, by default all. If they are gone, the error names the usable commits."""
        try:
            return await self.states(commit, vnodes or list(commit.states))
        except UnreachableError:
            await states_after(self.session, self.network, commit.step)  # raises that error
            raise

    async def states(self, commit: Commit, vnodes: Sequence[str]) -> dict[str, bytes]:
        """Fetches some states of a commit. Raises UnreachableError."""
        url = self.network.state_url
        fetches = (self.session.fetch(commit.states[vnode], url) for vnode in vnodes)
        try:
            return dict(zip(vnodes, await asyncio.gather(*fetches), strict=True))
        except (UnreachableError, NotFoundError) as error:
            raise UnreachableError(
                f"cannot fetch the states of step {commit.step}: {error}"
            ) from None


def difference(ours: bytes, theirs: bytes) -> float:
    """Returns the largest relative difference between two states; see `Audit.differences`."""
    (mine, _), (other, _) = decode_state(ours), decode_state(theirs)
    if sorted(mine) != sorted(other):
        return float("inf")
    found = 0.0
    for name, array in mine.items():
        if array.shape != other[name].shape:
            return float("inf")
        apart = np.abs(array.astype(np.float64) - other[name].astype(np.float64))
        most = np.abs(array).max(initial=0.0)
        found = max(found, float(apart.max(initial=0.0) / (most or 1.0)))
    return found
