"""Repeats the training between commits on this machine, and compares the results.

The log names every commit's states by their digests, so hosts cannot change afterwards what they
said. Training can be repeated from any commit whose states somebody still has: the last two, those
that a job keeps, and the beginning, if that follows from the seed. Whatever was committed on the
way is compared, too, so the first wrong commit is found in one pass; and what is known of its steps
then tells the first wrong one of these (`p2pnet.features.verification.bisection`).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np

from p2pnet.base.keys import sha256
from p2pnet.client.inspection.explain import read_log, states_after
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.training.batches import StepBatch, split
from p2pnet.errors import (
    ForgedError,
    LocalError,
    NotFoundError,
    RefusedError,
    RemoteError,
    UnreachableError,
    UsageError,
)
from p2pnet.features.verification.bisection import (
    OTHER_KIND,
    Wrong,
    wrong_by_losses,
    wrong_by_statements,
)
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.draft import OFF, TARGET
from p2pnet.log.entries import placement_of
from p2pnet.log.jobs import NO_TERMS, TrainingTerms
from p2pnet.orchestrator.training.journal import open_journal
from p2pnet.v1 import common_pb2, log_pb2
from p2pnet.vnode.executor import ComputeThread
from p2pnet.vnode.state import decode_state

if TYPE_CHECKING:
    from p2pnet.features.verification.replay import Replay

# Machines that do not compute alike differ in last bits, and more after each step.
ROUNDING_MAX = 1e-3  # of a tensor's largest value
_NAMED_MAX = 12  # commits, in messages


@dataclass(frozen=True, slots=True)
class Audit:
    """The comparison of commits with what follows from an earlier one.

    Attributes:
        after_step, step: those of the first and the last commit; if one is wrong, of the last right
            commit and the first wrong one.
        differences: by VNode whose state is not the same to the bit, the largest difference of a
            value, as a share of its tensor's largest one; infinity if nobody has that state now.
        wrong_steps: the first and the last of the steps of which one was the first to go wrong.
        vnode: that went wrong first, if known: its host has lied, or, where `host` is "", that of
            the VNode after it, which gives it its gradient.
        host: the peer id of who has lied, by what it has signed.
        why: why it cannot be said exactly, or who else is to blame.
        is_clear: whether it can be said at all. Machines that do not compute alike can only be
            compared by states, and only over a few steps.
    """

    after_step: int
    step: int
    differences: Mapping[str, float]
    wrong_steps: tuple[int, int] | None = None
    vnode: str = ""
    is_clear: bool = True
    host: str = ""
    why: str = ""

    @property
    def verdict(self) -> str:
        """`same`, `rounding` (as between machines of other kinds), `different`, or `unclear`."""
        if self.wrong_steps is not None:
            return "different"
        if not self.is_clear:
            return "unclear"
        return "rounding" if self.differences else "same"


@dataclass(frozen=True, slots=True)
class Commit:
    """A step, and the states after it."""

    step: int
    states: Mapping[str, common_pb2.BlobRef]
    terms: TrainingTerms = NO_TERMS  # by which hosts trained until then
    term: int = 0
    loss: float | None = None  # of the step
    log: log_pb2.Commit = field(default_factory=log_pb2.Commit)
    hosts: Mapping[str, str] = field(default_factory=dict)  # by VNode, and others as ""


async def audit(
    session: Session,
    network: NetworkInfo,
    graph: CompiledGraph,
    batches: AsyncIterator[StepBatch],
    *,
    began_after: int = 0,
    commits: tuple[int, int] | None = None,
) -> Audit:
    """Repeats the steps between two commits, the last two by default.

    Args:
        batches: those of the training run, from its first one.
        began_after: the step after which that run began.
        commits: their steps.

    Raises:
        UsageError: the network cannot be repeated, has no such commits, or there are too few
            batches.
        ForgedError: the log contradicts itself.
        NotFoundError, UnreachableError: nobody has the states of the first one any more.
    """
    known = await commits_of(session, network)
    stretch = commits_between(network.name, known, commits)
    first, last = stretch[0], stretch[-1]
    if began_after > first.step:
        raise UsageError(
            f"{network.name} is to be repeated from step {first.step} to {last.step}, but this "
            f"training began only after step {began_after}"
        )
    states = await first_states(session, network, first)
    with closing(ComputeThread()) as compute:  # which has one thread, as hosts by default
        await compute.know_rounding()
        ours = _Repeated(compute, graph, batches, began_after, stretch)
        await ours.restart_from(states, first.step)
        return await _compare(session, network, graph, ours, stretch)


async def _compare(
    session: Session,
    network: NetworkInfo,
    graph: CompiledGraph,
    ours: _Repeated,
    stretch: Sequence[Commit],
) -> Audit:
    """Goes from commit to commit, up to the first wrong one.

    Where only rounding differs, it goes on with the hosts' states, so that this does not add up.
    """
    right = first = stretch[0]
    alike = 0  # the epoch in which hosts have computed the same bits as this machine
    rounded: Mapping[str, float] = {}
    differences: Mapping[str, float] = {}
    why = ""
    for before, commit in pairwise(stretch):
        ours.values.clear()
        mine = await ours.train_to(commit.step)
        other = [vnode for vnode, ref in commit.states.items() if sha256(mine[vnode]) != ref.digest]
        if not other:
            right, alike = commit, commit.term
            continue
        kind = commit.log.losses.fingerprint
        # Without copies the same hosts compute for a whole epoch.
        is_alike = alike == commit.term and not graph.copied
        if kind and ours.fingerprint:
            is_alike = kind == ours.fingerprint
            why = "" if is_alike else OTHER_KIND
        try:
            theirs = await states_of(session, network, commit, other)
        except (UnreachableError, RefusedError):
            differences = dict.fromkeys(sorted(other), math.inf)
            is_wrong = is_alike
        else:
            differences = {it: difference(mine[it], theirs[it]) for it in sorted(theirs)}
            is_near = commit.step - right.step <= 2 * graph.cut_every
            is_wrong = is_alike or (is_near and not (kind and ours.fingerprint))
            if max(differences.values()) <= ROUNDING_MAX:
                right, rounded = commit, differences
                await ours.restart_from({**mine, **theirs}, commit.step)
                continue
        if right is not before:
            continue
        wrong = [vnode for vnode in graph.vnodes() if vnode in differences]
        it = await _signed(session, network, graph, ours, before, commit)
        # Who rounds in another way differs from the first step on: that is no lie.
        has_matched = alike or it.steps[1] > before.step + 1
        if not (it.is_sure and (is_wrong or has_matched)):
            if not is_wrong:
                continue
            it = _unsigned(ours, before, commit, wrong, it, is_alike=is_alike)
        return Audit(
            before.step, commit.step, differences, it.steps, it.vnode, host=it.host, why=it.why
        )
    if right is not stretch[-1]:
        return Audit(right.step, stretch[-1].step, differences, is_clear=False, why=why)
    return Audit(first.step, right.step, rounded)


async def _signed(
    session: Session,
    network: NetworkInfo,
    graph: CompiledGraph,
    ours: _Repeated,
    before: Commit,
    commit: Commit,
) -> Wrong:
    """What went wrong first between two commits, by what hosts have signed."""
    steps, log = range(before.step + 1, commit.step + 1), commit.log
    left = steps[0], steps[-1]
    if graph.checked == OFF:
        return Wrong(left, why="hosts only sign what they compute if the spec says `check`")
    if not log.HasField("journal"):
        return Wrong(left, why="its log does not name what hosts have signed about these steps")
    try:
        data = await session.fetch(log.journal, network.state_url)
        journal = open_journal(data, network.network_id, commit.term, commit.hosts)
    except (RemoteError, LocalError):
        return Wrong(left, why="nobody has any more what hosts have signed about these steps")
    return wrong_by_statements(graph, steps, journal, ours.values, ours.fingerprint)


def _unsigned(
    ours: _Repeated,
    before: Commit,
    commit: Commit,
    vnodes: Sequence[str],
    known: Wrong,
    *,
    is_alike: bool,
) -> Wrong:
    """The same without signatures, by losses and states; `vnodes` have other states."""
    steps, losses = known.steps, commit.log.losses
    if is_alike and losses.losses and losses.after_step == before.step:
        first, last = wrong_by_losses(before.step, commit.step, losses.losses, ours.losses)
        steps = max(steps[0], first), min(steps[1], last)
    elif commit.loss is not None and commit.loss == ours.losses[commit.step]:
        steps = commit.step, commit.step  # its weights were right until then
    if steps != (commit.step, commit.step):
        return replace(known, steps=steps)
    # Gradients come from the loss, so the last in the graph's order went wrong first.
    return Wrong(steps, vnodes[-1])


class _Repeated:
    """The training as it is repeated here.

    Attributes:
        losses: by step.
        values: what hosts state of the steps since the last commit, if they are checked.
    """

    def __init__(
        self,
        compute: ComputeThread,
        graph: CompiledGraph,
        batches: AsyncIterator[StepBatch],
        began_after: int,
        stretch: Sequence[Commit],
    ) -> None:
        self.losses: dict[int, float] = {}
        self.values: dict[int, Mapping[str, bytes]] = {}
        self._compute = compute
        self._graph = graph
        self._batches = batches
        self._at = began_after  # the step of the last batch
        self._stretch = stretch
        self._replay: Replay | None = None
        self._from = 0

    @property
    def fingerprint(self) -> str:
        """Of how this machine rounds."""
        return self._compute.fingerprint

    async def restart_from(self, states: Mapping[str, bytes], step: int) -> None:
        """Goes on from these states after a step."""
        from p2pnet.features.verification.replay import Replay  # torch

        self._from = step
        self._replay = await self._compute.run(Replay, self._graph, states, step)

    async def train_to(self, step: int) -> Mapping[str, bytes]:
        """Trains up to a step; returns the states after it."""
        assert self._replay is not None
        while self._at < step:
            content = await anext(self._batches, None)
            if content is None:
                raise UsageError(
                    f"these batches end with step {self._at}, but {self._graph.name} is to be "
                    f"repeated up to step {step}: give all of that training, with its number of "
                    "epochs"
                )
            self._at += 1
            if self._at > self._from:
                parts = split(content, self._graph.micro_batches)
                batch = [{**part.inputs, TARGET: part.target} for part in parts]
                terms = next(commit.terms for commit in self._stretch if commit.step >= self._at)
                self.losses[self._at] = await self._compute.run(self._replay.step, batch, terms)
                if self._graph.checked != OFF:
                    self.values[self._at] = self._replay.noted(self._at)
        return await self._compute.run(self._replay.states)


def difference(ours: bytes, theirs: bytes) -> float:
    """The largest difference between two states; see `Audit`."""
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


async def commits_of(session: Session, network: NetworkInfo) -> list[Commit]:
    """The commits that count and are not forgotten; what the network began with is one, too.

    Raises:
        ForgedError: the log contradicts itself.
    """
    commits: list[Commit] = []
    terms = NO_TERMS
    told: dict[int, TrainingTerms] = {}  # what hosts know since each claim
    hosts: dict[int, Mapping[str, str]] = {}  # by epoch
    for each in await read_log(session, network):
        if not each.signer:
            raise ForgedError(f"the log of {network.name} has a forged entry: {each.void}")
        if each.void:
            continue
        if each.entry.HasField("job"):
            terms = terms.after(each.entry.job.terms)
        elif each.entry.HasField("claim"):
            claim = each.entry.claim
            told[claim.epoch] = terms
            hosts[claim.epoch] = {**dict.fromkeys(claim.hosts, ""), **placement_of(claim)}
            if claim.HasField("genesis"):
                commits.append(Commit(claim.genesis.step, claim.genesis.states))
            if claim.from_step:
                while len(commits) > 1 and commits[-1].step > claim.from_step:
                    commits.pop()  # its states are lost
        elif each.entry.HasField("commit"):
            commit = each.entry.commit
            known = told.get(commit.epoch, terms)  # of a forgotten claim: those that hold now
            loss = commit.loss if commit.samples else None
            there = hosts.get(commit.epoch, {})
            commits.append(
                Commit(commit.step, commit.states, known, commit.epoch, loss, commit, there)
            )
    return commits


def commits_between(
    name: str, commits: Sequence[Commit], asked: tuple[int, int] | None
) -> Sequence[Commit]:
    """The commits from one step to another, by default the last two; raises UsageError."""
    if len(commits) < 2:
        raise UsageError(f"{name} has no commit yet: there is nothing to repeat")
    if asked is None:
        return commits[-2:]
    steps = [commit.step for commit in commits]
    for step in asked:
        if step not in steps:
            shown = ", ".join(map(str, steps[-_NAMED_MAX:]))
            earlier = "earlier ones, " if len(steps) > _NAMED_MAX else ""
            raise UsageError(f"{name} has no commit of step {step}, but of {earlier}{shown}")
    first, last = map(steps.index, asked)
    if first >= last:
        raise UsageError(
            f"step {asked[1]} is not after step {asked[0]}: name the earlier one first"
        )
    return commits[first : last + 1]


async def first_states(session: Session, network: NetworkInfo, commit: Commit) -> dict[str, bytes]:
    try:
        return await states_of(session, network, commit, list(commit.states))
    except UnreachableError:
        await states_after(session, network, commit.step)  # which says what there is
        raise


async def states_of(
    session: Session, network: NetworkInfo, commit: Commit, vnodes: Sequence[str]
) -> dict[str, bytes]:
    try:
        blobs = await asyncio.gather(
            *(session.fetch(commit.states[vnode], network.state_url) for vnode in vnodes)
        )
    except (UnreachableError, NotFoundError) as error:
        raise UnreachableError(f"cannot fetch the states of step {commit.step}: {error}") from None
    return dict(zip(vnodes, blobs, strict=True))
