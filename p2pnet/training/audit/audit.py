"""Audits: replay the training between commits on this machine, and compare the results.

The log names each commit's states by their digests, so hosts cannot change them afterwards.
Training can be replayed from any commit whose states still exist: the last two, those that a job
keeps, and the initial one if it follows from the seed. Every commit on the way is compared, so one
pass finds the first wrong commit. A `Replayer` replays the steps or rounds between two commits.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack, closing
from itertools import pairwise

from p2pnet.errors import UsageError
from p2pnet.training.audit.audited_run import Audit, AuditedRun
from p2pnet.training.audit.replayer import Commit, Replayer
from p2pnet.training.audit.round_replayer import RoundReplayer
from p2pnet.training.audit.step_replayer import StepReplayer
from p2pnet.vnode.executor import ComputePool

_NAMED_MAX = 12  # commits, in messages
_LAST_WITH_EARLIER_RULES = "0.6.0"  # it has those of all releases before it, too


async def audit(run: AuditedRun, commits: tuple[int, int] | None) -> Audit:
    """Replays the training between two commits, by default the last two, with a `Replayer`.

    Raises:
        UsageError: the network cannot be replayed, has no such commits, made them by earlier
            rules of training, or there are too few batches.
        ForgedError: the log contradicts itself.
        NotFoundError, UnreachableError: no peer still has the states of the first commit.
    """
    graph = await run.data.network.graph()
    async with AsyncExitStack() as resources:
        compute = resources.enter_context(closing(ComputePool()))  # one thread, like hosts
        replayer = (RoundReplayer if graph.rounds else StepReplayer)(run, graph, compute)
        chosen = commits_between(run.data.network.name, await replayer.read_commits(), commits)
        _check_rules(replayer, chosen)
        await compute.ensure_fingerprint()
        await replayer.start(chosen, resources)
        for before, commit in pairwise(chosen):
            if wrong := await replayer.replay(before, commit):
                return wrong
        return replayer.summary(chosen[0], chosen[-1])


def _check_rules(replayer: Replayer, commits: Sequence[Commit]) -> None:
    """Raises UsageError if a replay from the first commit would need earlier rules of training."""
    earlier = [commit.step for commit in commits[1:] if not replayer.has_todays_rules(commit)]
    if not earlier:
        return
    advice = f"p2pnet {_LAST_WITH_EARLIER_RULES} can, with nodes that run it too"
    if earlier[-1] < commits[-1].step:
        advice += f"; for the later steps, pass --commits {earlier[-1]}:{commits[-1].step}"
    raise UsageError(
        f"{replayer.network.name} was trained by earlier rules up to step {earlier[-1]}, which "
        f"this p2pnet cannot replay: {advice}"
    )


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
