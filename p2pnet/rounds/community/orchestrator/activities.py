"""Derives what each member is doing from the rounds, replays and trials. Sans-I/O."""

from __future__ import annotations

from collections.abc import Iterable

from p2pnet.rounds.community.orchestrator.pending_round import PendingRound, Phase
from p2pnet.rounds.community.orchestrator.roster import Roster
from p2pnet.rounds.community.orchestrator.round_chain import RoundChain
from p2pnet.rounds.orchestrator import job_timeline as timeline
from p2pnet.rounds.orchestrator.job_timeline import Activity, waiting
from p2pnet.rounds.planning.round_plan import Idle, Wait, WaitsFor

TRIAL = Activity("verifying", "it is new, and must first pass this trial")
AWAITS_UPLOADS = waiting("a trusted node is collecting the machines' work")
AWAITS_OUTER_STEP = waiting("a trusted node is combining the machines' work")
AWAITS_RULING = waiting("a machine's first or disputed work must be verified before it is used")
AWAITS_VERIFICATION = waiting("other machines are still verifying earlier work")
AWAITS_COMMIT = waiting("the model is being saved or tested")
AWAITS_LOADING = waiting("other machines are still loading the model")
MISSED_START = waiting("it was not free when the round began")
_PLANNER_WAITS = {
    WaitsFor.TRUSTED_NODE: waiting("no trusted node is ready"),
    WaitsFor.TRIAL: waiting("a new machine's trial is being verified"),
}
_PASSING = (Idle.NOT_READY, Idle.LACKS_WEIGHTS, Idle.REPLAYING)


def activities_of(
    roster: Roster,
    chain: RoundChain,
    wait: Wait | None,
    verifiers: Iterable[str],
    in_trial: Iterable[str],
) -> dict[str, Activity]:
    """The activity of each live member.

    Args:
        wait: why the planner has not begun the next round.
    """
    busy = dict.fromkeys(verifiers, timeline.VERIFYING) | dict.fromkeys(in_trial, TRIAL)
    newest = chain.rounds[-1] if chain.rounds else None
    if newest is not None:
        busy |= dict.fromkeys(newest.trainers.unfetched, timeline.UPLOADING)
        busy |= dict.fromkeys(filter(newest.was_asked, newest.trainers.working), timeline.TRAINING)
        if newest.phase is Phase.OUTER_STEP:
            busy[chain.aggregator] = timeline.AGGREGATING

    found, common = {}, _common_wait(chain, wait)
    are_loading = (not (each.ready or each.why) for each in roster.by_peer.values())
    if chain.last_begun is None and any(are_loading):
        common = AWAITS_LOADING
    for peer, worker in roster.by_peer.items():
        if peer in busy:
            found[peer] = busy[peer]
        elif not worker.ready:
            is_left_out = worker.why or roster.trust.is_barred(peer)
            found[peer] = timeline.LEFT_OUT if is_left_out else timeline.LOADING
        elif newest is not None and newest.phase is Phase.COLLECTING:
            found[peer] = common if peer in newest.assignments else _idle_in(newest, peer)
        else:
            found[peer] = common
    return found


def _idle_in(current: PendingRound, peer: str) -> Activity:
    reason = current.ledger.plan.idle.get(peer)
    return MISSED_START if reason is None or reason in _PASSING else waiting(reason.value)


def _common_wait(chain: RoundChain, wait: Wait | None) -> Activity:
    """What the trainers wait for that have delivered their updates."""
    if wait is not None:
        return _PLANNER_WAITS.get(wait.reason, AWAITS_VERIFICATION)
    if not chain.rounds:
        return timeline.AWAITS_START if chain.last_begun is None else AWAITS_COMMIT
    newest = chain.rounds[-1]
    match newest.phase:
        case Phase.COLLECTING:
            return timeline.AWAITS_TRAINERS if newest.trainers.working else AWAITS_UPLOADS
        case Phase.VERIFYING:
            return AWAITS_RULING
        case Phase.OUTER_STEP:
            return AWAITS_OUTER_STEP
    return AWAITS_COMMIT if chain.rounds[0].has_required_rulings else AWAITS_VERIFICATION
