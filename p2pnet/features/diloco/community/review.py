"""Decides which held updates of a community's rounds count, and who gains or loses by them.

Connects `UpdateVerification` to the wire, the standings, the log and the credits. Sans-I/O.
"""

from __future__ import annotations

import math
import random
import statistics
from collections.abc import Collection, Sequence

from p2pnet.base.core import keep_latest
from p2pnet.errors import MalformedError
from p2pnet.features.diloco import rounds
from p2pnet.features.diloco.assignments import assignment_of, samples_of
from p2pnet.features.diloco.community.cases import (
    UNDECIDED,
    Case,
    DroppedOut,
    Outcome,
    Result,
    Ruling,
    UpdateVerification,
)
from p2pnet.features.diloco.community.compatibility import Build
from p2pnet.features.diloco.community.referees import Penalty
from p2pnet.features.diloco.community.roster import Roster
from p2pnet.features.verification.standings import GROUPS_MAX
from p2pnet.features.verification.verifier_shell import NodeVerifier
from p2pnet.graph.attestations import may_compare
from p2pnet.graph.deadlines import slow_step_s
from p2pnet.graph.draft import ALL, SOME, UNITS_REPEATED_MIN
from p2pnet.log.entries import FINGERPRINT_CHARS_MAX
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.v1 import common_pb2, log_pb2, pnode_pb2

UNIT_BYTES_MAX = 16 << 10
METRIC_MAX = 2**40  # so that sums of losses and counts cannot overflow
# The longest expected time for a verifier's replays, in rounds. Without overlap, all wait for it.
REPLAY_LIMIT, OVERLAPPED_REPLAY_LIMIT = 1.5, 2.25
FORGIVEN_AFTER = 100  # right results, one that was not reproduced


def result_of(signed: common_pb2.Signed, unit: pnode_pb2.Unit, peer: str, group: str) -> Result:
    """A verified unit as a result. Raises MalformedError if what it states is impossible."""
    is_possible = (
        signed.ByteSize() <= UNIT_BYTES_MAX
        and max(len(unit.fingerprint), len(unit.software)) <= FINGERPRINT_CHARS_MAX
        and abs(unit.loss) <= METRIC_MAX
        and unit.correct <= unit.answers <= METRIC_MAX
    )
    if not is_possible:
        raise MalformedError("its result states impossible metrics")
    metrics = unit.loss, unit.answers, unit.correct
    return Result(
        peer,
        group,
        unit.update.digest,
        unit.fingerprint,
        *metrics,
        signed,
        unit.software,
        samples_of(unit),
    )


def blind(update: Result) -> pnode_pb2.Unit:
    """What a verifier is told of an update: the inner loop, but nothing that came of it."""
    unit = pnode_pb2.Unit.FromString(update.signed.payload)
    return pnode_pb2.Unit(
        base=unit.base,
        trainer=update.peer,
        steps=unit.steps,
        samples=unit.samples,
        assignment=assignment_of(unit).to_proto(),
    )


class Review:
    """The verification of one network's updates.

    Attributes:
        trained_samples, verified_samples: in the updates that have counted, and in all replays.
        is_unstable: in this job, rounding alone can change an update beyond the tolerance.
    """

    def __init__(
        self, network: ControllerState, verifier: NodeVerifier, roster: Roster, rng: random.Random
    ) -> None:
        judge_s = rounds.STALL_S + slow_step_s(network.graph)
        self.verification = UpdateVerification(
            roster.trusted, rng, judge_s, roster.pool, self._replay_s, self._agrees
        )
        self.is_unstable = False
        self.trained_samples = self.verified_samples = 0
        self._network, self._verifier, self._roster, self._rng = network, verifier, roster, rng
        self._standings = verifier.standings.table
        self._replays: dict[str, int] = {}  # correct ones since the last commit, by peer
        self._judged: list[Result] = []  # the round's updates that a trusted node has reproduced
        self._excused: list[Case] = []  # were open when the job was found to be unstable
        self._unstable_by = ""  # the trusted node that has found that
        self._right: dict[str, int] = {}  # by group: results since its last strike or pardon
        self._warned: dict[
            str, None
        ] = {}  # the groups with a recent replay that was not reproduced

    @property
    def terms(self) -> tuple[str, int]:
        """The charter's `check`, and its number of verifiers."""
        community = self._verifier.community()
        if community is None:
            return ALL, 1
        return SOME if community.terms.check == SOME else ALL, max(1, community.terms.verifiers)

    def job_begins(self) -> None:
        """Forgets the cases of the last job, and what they have shown about it."""
        self.verification.cases.clear()
        self.is_unstable, self._excused = False, []

    def check_build(self, result: Result) -> None:
        """Raises MalformedError if no trusted node could be expected to reproduce a result."""
        roster = self._roster
        if result.peer not in roster.trusted and not roster.builds.admits(self._build(result)):
            raise MalformedError("its result is from software that has not passed a trial")

    def begin(
        self,
        updates: Sequence[Result],
        after: int,
        patience_s: float,
        *,
        is_last: bool,
        round_s: float = math.inf,
    ) -> None:
        """Opens the cases of the round after a step, once all its updates are held.

        `round_s` is the usual time for its inner loops.
        """
        roster, sampled, self._judged = self._roster, [], []
        overlaps = self._network.graph.training_version > 1
        limit_s = (OVERLAPPED_REPLAY_LIMIT if overlaps else REPLAY_LIMIT) * round_s + rounds.GRACE_S
        for update in updates:
            if update.peer in roster.trusted:
                continue
            case = Case(update, after, patience_s, limit_s=limit_s)
            has_standing = self._standings.has_standing(update.peer, update.group)
            if not has_standing or roster.referees.are_doubted:
                self.verification.open(case)
            elif self._rng.random() < (rate := self.rate(update.peer)):
                case.blocks = rate >= 1 or is_last
                sampled.append(case)
        self.verification.draw(sampled, self._pool_for(sampled), self.terms[1], self._network.now)

    def _pool_for(self, cases: Sequence[Case]) -> list[str]:
        """The pool, without its slowest volunteer if most of these cases would need substitutes.

        That is as safe as if it had not joined. Without all slow ones, fast accomplices would gain.
        """
        roster, pool = self._roster, self._roster.pool()
        known = (peer for peer in pool if peer in roster.speeds and peer not in roster.trusted)
        if cases and (slowest := min(known, key=roster.speeds.__getitem__, default="")):
            samples = statistics.median_high(case.update.samples for case in cases)
            if samples > roster.speeds[slowest] * cases[0].limit_s:
                pool.remove(slowest)
        return pool

    def _replay_s(self, peer: str, case: Case) -> float:
        """A peer's time for a replay, by the speed that the orchestrator has observed."""
        roster = self._roster
        if (fingerprint := roster.ready((peer,)).get(peer)) is None:
            return math.inf
        if roster.builds.has_dropout and not may_compare((fingerprint, case.update.fingerprint)):
            builds = roster.builds.declared[peer], self._build(case.update)
            if not roster.builds.admits(*builds):
                return math.inf
        return case.update.samples / roster.speeds.get(peer, math.inf)

    def _build(self, result: Result) -> Build:
        return self._roster.builds.build(result.software, result.fingerprint)

    def _agrees(self, trusted: str, result: Result) -> bool:
        builds = self._roster.builds
        return builds.agrees(self._build(result), builds.declared.get(trusted, ("", "")))

    def rate(self, peer: str) -> float:
        """The probability that an update of a peer with standing is verified."""
        if self.terms[0] == ALL:
            return 1.0
        return max(UNITS_REPEATED_MIN, self._verifier.reputation.rate(peer))

    def blocks(self, after: int, updates: Collection[Result]) -> bool:
        """Whether a round's commit must wait. Other cases may last until the end of the next."""
        cases = [case for case in self.verification.cases if not case.is_trial]
        # If two trusted nodes are checking each other, the update of either may be wrong.
        checked = {peer for case in cases if case.second for peer in (case.judge, case.second)}
        earlier = (case for case in cases if case.after <= after)
        return any(update.peer in checked for update in updates) or any(
            case.blocks or case.update not in updates for case in earlier
        )

    def is_sure(self, update: Result) -> bool:
        """Whether a round may build on an update before its ruling: nothing speaks against it."""
        cases = (case for case in self.verification.cases if case.update is update)
        is_disputed = any(case.is_disputed for case in cases)
        has_standing = self._standings.has_standing(update.peer, update.group)
        return update.peer in self._roster.trusted or (has_standing and not is_disputed)

    def is_penalized(self, update: Result) -> bool:
        """Whether an update must not count, since its author has lost its standing meanwhile."""
        if update.peer in self._roster.trusted:
            return update.peer in self._roster.referees.faulty
        penalty = self._standings.penalty(update.peer, update.group)
        return penalty is not None and (penalty.quarantined or update not in self._judged)

    def ask(self, peer: str, request: pnode_pb2.RoundRequest) -> bool:
        """Adds a peer's next replay to a request. Returns whether it has one."""
        if (case := self.verification.task_for(peer, self._network.now)) is None:
            return False
        request.replay.CopyFrom(blind(case.update))
        if case.tests_stability:
            request.stability_test.CopyFrom(case.results[peer].signed)
        return True

    def backlog_s(self, usual_speed: float) -> dict[str, float]:
        """How long each verifier will still be busy, by its speed as a trainer."""
        found: dict[str, float] = {}
        for case in self.verification.cases:
            samples = case.update.samples
            for peer in case.awaited:
                takes_s = samples / self._roster.speeds.get(peer, usual_speed)
                done_s = self.verification.busy_s(case, peer, self._network.now)
                found[peer] = found.get(peer, 0.0) + abs(takes_s - done_s)  # overdue: as long again
        return found

    def replayed(
        self, peer: str, request: pnode_pb2.RoundRequest, reply: pnode_pb2.RoundReply
    ) -> None:
        """Takes a peer's answer about a replay. Raises MalformedError, ForgedError."""
        task = request.replay
        cases = (case for case in self.verification.cases if case.awaits(peer))
        case = next((case for case in cases if blind(case.update) == task), None)
        if case is None:
            return
        if reply.replay_failed:
            self.verification.failed(case, peer)
            return
        if case.tests_stability:
            if request.HasField("stability_test"):
                self.verification.tested(case, is_unstable=reply.unstable)
            return
        network = self._network
        signer, unit = rounds.open_unit(
            reply.repeated, network.network_id, (task.base,), task.trainer
        )
        result = result_of(reply.repeated, unit, peer, self._roster.groups.get(peer, ""))
        if signer != peer or (unit.steps, assignment_of(unit)) != (task.steps, assignment_of(task)):
            raise MalformedError("it has replayed another inner loop than it was asked to")
        self.check_build(result)
        self.verified_samples += samples_of(unit)
        self.verification.replayed(case, result, network.now)

    def inspections(self) -> list[pnode_pb2.Inspection]:
        """The comparisons that the aggregator should make."""
        return [
            pnode_pb2.Inspection(unit=result.signed, reference=reference.signed)
            for _, result, reference in self.verification.comparisons()
        ]

    def inspected(self, asked: pnode_pb2.Inspection, found: pnode_pb2.Inspected) -> None:
        """Takes the outcome of a comparison."""
        outcome = Outcome.NEAR if found.near else Outcome.FAR if found.held else Outcome.MISSING
        for case, result, reference in self.verification.comparisons():
            if (result.signed, reference.signed) == (asked.unit, asked.reference):
                case.outcomes[result.peer, reference.peer] = outcome

    def advance(self) -> list[Ruling]:
        """Carries out what is decided or due, and returns the rulings."""
        rulings, cases = [], self.verification.cases
        involved = (*self._roster.trusted, *(peer for case in cases for peer in case.verifiers))
        ready = self._roster.ready(involved)
        for effect in self.verification.advance(ready, self._network.now):
            if isinstance(effect, DroppedOut):
                failed = self._roster.interrupted if effect.is_gone else self._roster.missed
                failed(self._roster.groups.get(effect.peer, ""))
            elif effect.case.is_control:
                self._controlled(effect)
            else:
                self._enforce(effect)
                rulings.append(effect)
        return rulings

    def contributions(self, updates: Sequence[Result]) -> list[log_pb2.Credit]:
        """Accounts for the updates of a commit, and for the replays since the last one."""
        found = {
            peer: log_pb2.Credit(peer_id=peer, replays=count)
            for peer, count in self._replays.items()
        }
        self._replays = {}
        for update in updates:
            unit = pnode_pb2.Unit.FromString(update.signed.payload)
            credit = found.setdefault(update.peer, log_pb2.Credit(peer_id=update.peer))
            credit.updates, credit.steps, credit.samples = 1, unit.steps, samples_of(unit)
            self.trained_samples += credit.samples
        return [found[peer] for peer in sorted(found)]

    def committed(self, updates: Sequence[Result], after: int, patience_s: float) -> None:
        """Takes the updates of a commit. Faulty trusted nodes replay one, as a control."""
        for update in updates:
            self._roster.delivered(update.group)
        for peer in self._roster.referees.faulty:
            if not self.verification.is_busy(peer):
                case = Case(updates[0], after, patience_s, is_trial=True, is_control=True)
                case.verifiers = (peer,)
                case.due[peer] = self._network.now + patience_s + rounds.STALL_S
                self.verification.open(case)

    def _controlled(self, ruling: Ruling) -> None:
        referees, (peer,) = self._roster.referees, ruling.case.verifiers
        is_decided = peer in referees.faulty and ruling.why != UNDECIDED
        if is_decided and referees.controlled(peer, has_passed=not ruling.why):
            self._network.emit("referee_restored", peer=peer)

    def penalize(self, ruling: Ruling) -> None:
        """Takes the standing from the groups of all results that the judges have contradicted."""
        roster, case, now = self._roster, ruling.case, self._network.now
        unproven = (each for each in ruling.unproven if not self._is_excused(case, each))
        if not (wrong := (*ruling.faulty, *unproven)) or case.judge in roster.referees.faulty:
            return
        for result in wrong:
            builds = map(self._build, case.judgements)
            is_known = any(roster.builds.agrees(self._build(result), each) for each in builds)
            if not is_known:  # in a trial, or since the trusted nodes were just upgraded
                roster.builds.failed(result.peer)
            if roster.referees.are_doubted or not is_known:
                roster.interrupted(result.group)
                continue
            had_standing = self._standings.has_standing(result.peer, result.group)
            if result in ruling.faulty:
                self._quarantine(result, ruling)
            else:
                self._not_reproduced(result, case)
            sole_referee = "" if case.second in case.results else case.judge
            penalty = Penalty(result.peer, result.group, had_standing, now, sole_referee)
            roster.referees.penalized(penalty)
        standing_left = sum(peer not in roster.trusted for peer in roster.pool())
        if lifted := roster.referees.doubt(standing_left, now):
            self._network.emit("referees_doubted", step=case.after, hosts=self._lift(lifted))

    def _quarantine(self, result: Result, ruling: Ruling) -> None:
        assert ruling.reference is not None
        self._verifier.reputation.invalid(result.peer)
        is_known = self._standings.bars(result.peer)
        verdict = log_pb2.Verdict(
            host=result.peer,
            step=ruling.case.after,
            units=(result.signed, ruling.reference.signed),
            ip_group=result.group,
            version=self._standings.quarantine(result.peer, result.group),
        )
        if not is_known:
            self._network.quarantine(verdict)

    def _not_reproduced(self, result: Result, case: Case) -> None:
        """Only a result that could have counted must cost the standing at once."""
        group = result.group
        self._verifier.reputation.doubt(result.peer)
        could_count = result is case.update or group in self._warned
        if could_count and self._standings.has_standing(result.peer, group):
            self._standings.put_on_probation(result.peer, group)
        else:  # it has still taken a trusted node's time
            self._roster.missed(group)
        self._right.pop(group, None)
        keep_latest(self._warned, group, None, GROUPS_MAX)

    def _was_right(self, result: Result) -> None:
        group, count = result.group, self._right.get(result.group, 0) + 1
        if count >= FORGIVEN_AFTER:
            self._warned.pop(group, None)
            count = 0 if self._standings.forgive(result.peer, group) else count
        keep_latest(self._right, group, count, GROUPS_MAX)

    def _lift(self, penalties: Sequence[Penalty]) -> list[str]:
        """Undoes penalties, and returns whose they were."""
        for each in penalties:
            if self._standings.lift(each.peer) and each.had_standing:
                self._standings.grant(each.peer, each.group)
        return sorted(each.peer for each in penalties)

    def _is_excused(self, case: Case, result: Result) -> bool:
        """Whether an unstable job explains a result.

        Once that is known, only machines that round like a trusted node train. So their updates
        have no such excuse, or false ones would be free to try.
        """
        if case.is_unstable and not self._is_committed(case):
            return True
        return self.is_unstable and (result is not case.update or case in self._excused)

    def _is_committed(self, case: Case) -> bool:
        """Whether a case's start is. Otherwise a false update may have made it unstable."""
        history, base = self._network.history, blind(case.update).base
        return any(rounds.base_in(history, each) == base for each in history.commits.commits)

    def _enforce(self, ruling: Ruling) -> None:
        case, update = ruling.case, ruling.case.update
        if case.is_unstable and not self.is_unstable and self._is_committed(case):
            self.is_unstable, self._excused = True, [case, *self.verification.cases]
            self._unstable_by = case.judge
            self._network.emit("unstable", step=case.after)
        self._network.emit("repeated", step=case.after, peer=update.peer, reason=ruling.why)
        referees = self._roster.referees
        if ruling.outvoted and ruling.outvoted not in referees.faulty:
            lifted = self._lift(referees.outvoted(ruling.outvoted, self._network.now))
            self.is_unstable &= self._unstable_by != ruling.outvoted
            self._network.emit("referee_faulty", peer=ruling.outvoted, hosts=lifted)
        for reference in case.judgements:
            for result in case.reproduced_by(reference):
                referees.reproduced()
                self._roster.builds.agreed(self._build(result), self._build(reference))
        self.penalize(ruling)
        for peer, result in case.results.items():
            is_void = peer in case.excused or peer in case.replaced or peer == ruling.outvoted
            if not is_void and result not in (*ruling.faulty, *ruling.unproven):
                self._replays[peer] = self._replays.get(peer, 0) + 1
                self._roster.delivered(result.group)
                self._was_right(result)
        if ruling.why:
            return
        self._verifier.reputation.valid(update.peer)
        self._was_right(update)
        if ruling.reference is None:
            return
        self._judged.append(update)
        if self._standings.grant(update.peer, update.group):
            self._network.emit("standing_gained", peer=update.peer, step=case.after)
