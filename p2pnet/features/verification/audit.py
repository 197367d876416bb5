"""Audits: replay the training between commits on this machine, and compare the results.

The log names each commit's states by their digests, so hosts cannot change them afterwards.
Training can be replayed from any commit whose states still exist: the last two, those that a job
keeps, and the initial one if it follows from the seed. Every commit on the way is compared, so one
pass finds the first wrong commit. A `Replayer` replays the steps or rounds between two commits.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, field
from itertools import pairwise

import numpy as np

from p2pnet.client.inspection.explain import states_after
from p2pnet.client.training.audits import Audit, AuditedRun
from p2pnet.client.training.strategy import strategy_of
from p2pnet.errors import NotFoundError, UnreachableError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.jobs import NO_TERMS, TrainingTerms
from p2pnet.v1 import common_pb2, log_pb2
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.state import decode_state
from p2pnet.wiring import Slot

_NAMED_MAX = 12  # commits, in messages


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


async def audit(run: AuditedRun, commits: tuple[int, int] | None) -> Audit:
    """Replays the training between two commits, by default the last two, with a `Replayer`.

    Raises:
        UsageError: the network cannot be replayed, has no such commits, or there are too few
            batches.
        ForgedError: the log contradicts itself.
        NotFoundError, UnreachableError: no peer still has the states of the first commit.
    """
    graph = await run.data.network.graph()
    async with AsyncExitStack() as resources:
        compute = resources.enter_context(closing(ComputePool()))  # one thread, like hosts
        replayer = Slot[type[Replayer]]("replayer")[strategy_of(graph).name](run, graph, compute)
        chosen = commits_between(run.data.network.name, await replayer.read_commits(), commits)
        await compute.ensure_fingerprint()
        await replayer.start(chosen, resources)
        for before, commit in pairwise(chosen):
            if wrong := await replayer.replay(before, commit):
                return wrong
        return replayer.summary(chosen[0], chosen[-1])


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


def commits_between(
    name: str, commits: Sequence[Commit], wanted: tuple[int, int] | None
) -> Sequence[Commit]:
    """Selects the commits from one step to another, by default the last two. Raises UsageError."""
    if len(commits) < 2:
        raise UsageError(f"{name} has no commit yet: there is nothing to replay")
    if wanted is None:
        return commits[-2:]
    steps = [commit.step for commit in commits]
    for step in wanted:
        if step not in steps:
            shown = ", ".join(map(str, steps[-_NAMED_MAX:]))
            earlier = "earlier ones, " if len(steps) > _NAMED_MAX else ""
            raise UsageError(f"{name} has no commit of step {step}, but of {earlier}{shown}")
    first, last = map(steps.index, wanted)
    if first >= last:
        raise UsageError(
            f"step {wanted[1]} is not after step {wanted[0]}: name the earlier one first"
        )
    return commits[first : last + 1]
