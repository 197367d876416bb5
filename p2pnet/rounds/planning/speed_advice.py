"""Names the one thing that would make a job faster. Sans-I/O."""

from __future__ import annotations

from functools import lru_cache

from p2pnet.base.text import counted
from p2pnet.rounds.planning.round_sizes import Choice, Conditions, Workload, size_advice

#: For each of the planner's `LIMITS`.
REMEDIES = {
    "machines": "more machines would make it faster",
    "length": "faster machines would end it sooner: the job is too short to use more of them",
    "batch": "a larger --batch-size would make it faster, since the machines share each batch",
    "bandwidth": "faster network links would end it sooner: much of its time goes into transfers",
    "verification": (
        "less verification would make it faster: if you trust the machines, invite them with "
        "`p2pnet invite --machines N --registered`"
    ),
    "slots": "faster machines would end it sooner: no more of them can train at once",
}
VERIFYING_SHARE_MIN = 0.2  # of the machines; below it, there is little verification to save


@lru_cache(maxsize=16)  # a round's status is asked for many times
def speed_advice(
    work: Workload,
    given: Conditions,
    choice: Choice,
    measured_batch: float = 0.0,
    left_out: int = 0,
) -> str:
    """A sentence for whoever runs the job.

    Args:
        choice: what `choose` returns for the other arguments.
        left_out: how many machines are online, but have refused the job.
    """
    if too_small := size_advice(work, given, measured_batch):
        return too_small
    limit = choice.limit
    if left_out and limit in ("machines", "verification"):
        machines = counted(left_out, "machine")
        return f"{machines} that cannot take part would make it faster: `p2pnet status` says why"
    is_verifying_much = given.trainers <= (1 - VERIFYING_SHARE_MIN) * given.machines
    if limit == "verification" and not (given.has_aggregator and is_verifying_much):
        limit = "machines"
    return REMEDIES[limit]
