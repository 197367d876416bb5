"""Decides whether a short job waits for volunteers that still download its base model. Sans-I/O.

Without that, a trusted node would finish it alone. A download and a step both take longer with a
larger model, so a job is short by its number of steps. A long job never waits.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from p2pnet.features.diloco.community.orchestrator.roster import Roster
from p2pnet.features.diloco.community.orchestrator.trainer_slots import average_trainers
from p2pnet.features.diloco.community.orchestrator.trust import Status
from p2pnet.features.diloco.round_sizes import (
    UP_BYTES_PER_S,
    Conditions,
    Workload,
    choose,
)
from p2pnet.features.diloco.round_times import slowest
from p2pnet.graph.round_needs import DELTA_COPIES
from p2pnet.orchestrator.controller_state import ControllerState

SHORT_JOB_STEPS = 200  # about four times what a machine trains while a home link uploads the model
GATHER_MAX_S = 600.0


def wait_s(
    network: ControllerState,
    roster: Roster,
    is_coming: Callable[[str], bool],
    since: float,
) -> float:
    """How much longer a job's first round may wait; 0 once enough volunteers can train.

    Args:
        is_coming: whether a peer is getting ready to train.
        since: from when the time for the download counts.
    """
    graph, job, trust = network.graph, network.job, roster.trust
    if job is None or not graph.rules.has_planned_steps or not graph.is_packed:
        return 0.0
    if job.begin.steps > SHORT_JOB_STEPS or network.committed_step > job.begin.after_step:
        return 0.0
    frozen = sum(ref.size_bytes for vnode, ref in network.states.items() if graph.is_frozen(vnode))
    me = network.hosts.members.get(network.key.peer_id)
    up_bytes_per_s = slowest((round(UP_BYTES_PER_S), 0 if me is None else me.up_bytes_per_s))
    left_s = since + min(GATHER_MAX_S, DELTA_COPIES * frozen / up_bytes_per_s) - network.now
    if left_s <= 0:
        return 0.0
    coming = {peer for peer in roster.by_peer if peer not in trust.exempt and is_coming(peer)}
    ready = roster.ready()
    able = [peer for peer in ready if trust.status(peer) is Status.STANDING and peer not in coming]
    trusted = max(1, len(roster.ready(trust.exempt)))
    work = Workload.of(graph, job.begin.batch_size, job.begin.steps * job.begin.batch_size)

    def would_train(volunteers: Collection[str]) -> bool:
        """Whether the planner would use any of these volunteers."""
        rate = max(map(trust.verification_rate, volunteers), default=1.0)
        replays = trust.verifiers_per_update * rate
        trainers = average_trainers(trusted, len(volunteers), replays)
        conditions = Conditions(trusted + len(volunteers), trainers, has_aggregator=True)
        return choose(work, conditions).trainers > trusted

    return left_s if would_train([*able, *coming]) and not would_train(able) else 0.0
