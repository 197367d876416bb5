"""Decides which held updates of a community's rounds count, and who gains or loses by them.

Connects `UpdateVerification` to the wire, the standings, the log and the credits. Sans-I/O.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Sequence

from p2pnet.errors import MalformedError
from p2pnet.features.diloco import rounds
from p2pnet.features.diloco.assignments import assignment_of, samples_of
from p2pnet.features.diloco.community.cases import (
    Case,
    DroppedOut,
    Outcome,
    Result,
    Ruling,
    UpdateVerification,
)
from p2pnet.features.diloco.community.roster import Roster
from p2pnet.features.verification.verifier_shell import NodeVerifier
from p2pnet.graph.deadlines import slow_step_s
from p2pnet.graph.draft import ALL, SOME, UNITS_REPEATED_MIN
from p2pnet.log.entries import FINGERPRINT_CHARS_MAX
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.v1 import common_pb2, log_pb2, pnode_pb2

UNIT_BYTES_MAX = 16 << 10
METRIC_MAX = 2**40  # so that sums of losses and counts cannot overflow


def result_of(signed: common_pb2.Signed, unit: pnode_pb2.Unit, peer: str, group: str) -> Result:
    """A verified unit as a result. Raises MalformedError if what it states is impossible."""
    is_possible = (
        signed.ByteSize() <= UNIT_BYTES_MAX
        and len(unit.fingerprint) <= FINGERPRINT_CHARS_MAX
        and abs(unit.loss) <= METRIC_MAX
        and unit.correct <= unit.answers <= METRIC_MAX
    )
    if not is_possible:
        raise MalformedError("its result states impossible metrics")
    metrics = unit.loss, unit.answers, unit.correct
    return Result(peer, group, unit.update.digest, unit.fingerprint, *metrics, signed)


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
        self.verification = UpdateVerification(roster.trusted, rng, judge_s, roster.pool)
        self.is_unstable = False
        self.trained_samples = self.verified_samples = 0
        self._network, self._verifier, self._roster, self._rng = network, verifier, roster, rng
        self._standings = verifier.standings.table
        self._replays: dict[str, int] = {}  # correct ones since the last commit, by peer
        self._judged: list[Result] = []  # the round's updates that a trusted node has reproduced
        self._excused: list[Case] = []  # were open when the job was found to be unstable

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

    def begin(
        self, updates: Sequence[Result], after: int, patience_s: float, *, is_last: bool
    ) -> None:
        """Opens the cases of the round after a step, once all its updates are held."""
        sampled, self._judged = [], []
        may_redraw = self._network.graph.training_version > 1
        for update in updates:
            if update.peer in self._roster.trusted:
                continue
            case = Case(update, after, patience_s, may_redraw=may_redraw)
            if not self._standings.has_standing(update.peer, update.group):
                self.verification.open(case)
            elif self._rng.random() < (rate := self.rate(update.peer)):
                case.blocks = rate >= 1 or is_last
                sampled.append(case)
        self.verification.draw(sampled, self._roster.pool(), self.terms[1])

    def rate(self, peer: str) -> float:
        """The probability that an update of a peer with standing is verified."""
        if self.terms[0] == ALL:
            return 1.0
        return max(UNITS_REPEATED_MIN, self._verifier.reputation.rate(peer))

    def blocks(self, after: int, updates: Collection[Result]) -> bool:
        """Whether a round's commit must wait. Other cases may last until the end of the next."""
        cases = (c for c in self.verification.cases if c.after <= after and not c.is_trial)
        return any(case.blocks or case.update not in updates for case in cases)

    def is_sure(self, update: Result) -> bool:
        """Whether a round may build on an update before its ruling: nothing speaks against it."""
        cases = (case for case in self.verification.cases if case.update is update)
        is_disputed = any(
            case.outcome(*pair) is Outcome.FAR for case in cases for pair in case.pairs
        )
        has_standing = self._standings.has_standing(update.peer, update.group)
        return update.peer in self._roster.trusted or (has_standing and not is_disputed)

    def is_penalized(self, update: Result) -> bool:
        """Whether an update must not count, since its group has lost its standing meanwhile."""
        if update.peer in self._roster.trusted:
            return False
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
            samples = samples_of(blind(case.update))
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
        cases = (case for case in self.verification.cases if peer in case.awaited)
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
                self._roster.missed(self._roster.groups.get(effect.peer, ""))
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

    def penalize(self, ruling: Ruling) -> None:
        """Takes the standing from the groups of all results that the judge has contradicted."""
        reputation, reference = self._verifier.reputation, ruling.reference
        for result in ruling.unproven:
            if self._is_excused(ruling.case, result):
                continue
            reputation.doubt(result.peer)
            if self._standings.has_standing(result.peer, result.group):
                self._standings.put_on_probation(result.peer, result.group)
            else:  # it could not have counted, but has taken a trusted node's time
                self._roster.missed(result.group)
        for result in ruling.faulty:
            assert reference is not None
            reputation.invalid(result.peer)
            is_known = self._standings.bars(result.peer)
            verdict = log_pb2.Verdict(
                host=result.peer,
                step=ruling.case.after,
                units=(result.signed, reference.signed),
                ip_group=result.group,
                version=self._standings.quarantine(result.peer, result.group),
            )
            if not is_known:
                self._network.quarantine(verdict)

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
            self._network.emit("unstable", step=case.after)
        self._network.emit("repeated", step=case.after, peer=update.peer, reason=ruling.why)
        self.penalize(ruling)
        for peer, result in case.results.items():
            if peer not in case.excused and result not in (*ruling.faulty, *ruling.unproven):
                self._replays[peer] = self._replays.get(peer, 0) + 1
        if ruling.why:
            return
        self._verifier.reputation.valid(update.peer)
        if ruling.reference is None:
            return
        self._judged.append(update)
        if self._standings.grant(update.peer, update.group):
            self._network.emit("standing_gained", peer=update.peer, step=case.after)
