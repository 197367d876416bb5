"""The penalties for wrong results, of volunteers and of trusted nodes. Sans-I/O.

A result that is proven wrong puts its author's group in *quarantine*. One that other rounding might
explain puts it on *probation*, which is short at first. It cannot go unpunished: a cheater can
claim any rounding, and could then try false updates at no cost.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from p2pnet.base.core import keep_latest
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.rounds import rounds
from p2pnet.rounds.community.orchestrator.referee_record import Penalty
from p2pnet.rounds.community.orchestrator.results import Result
from p2pnet.rounds.community.orchestrator.roster import Roster
from p2pnet.rounds.community.orchestrator.verification_task import (
    UNDECIDED,
    Ruling,
    Stability,
    Task,
)
from p2pnet.v1 import log_pb2
from p2pnet.verification.standings import GROUPS_MAX

FORGIVEN_AFTER = 100  # this many right results make up for one that was not reproduced


class Penalties:
    """Gives and lifts one network's penalties, in the standings and in the log.

    Attributes:
        is_unstable: in this job, rounding alone can change an update beyond the tolerance.
    """

    def __init__(self, network: ControllerState, roster: Roster) -> None:
        self.is_unstable = False
        self._network = network
        self._roster = roster
        self._trust = roster.trust
        self._standings = roster.trust.standings
        self._record = roster.trust.referee_record
        self._excused: list[Task] = []  # the tasks that were open when the job proved unstable
        self._unstable_by = ""  # the referee that found it unstable
        self._right: dict[str, int] = {}  # by group: right results since its last wrong one
        self._warned: dict[str, None] = {}  # groups with a recent result that was not reproduced

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert not self.is_unstable or self._unstable_by in self._trust.referees
        assert max(len(self._right), len(self._warned)) <= GROUPS_MAX

    def job_begins(self) -> None:
        """Forgets what rulings have shown about the last job."""
        self.is_unstable = False
        self._excused = []

    # The log

    def restore_quarantines(self) -> None:
        """Adopts the log's verdicts, in case all trusted nodes that knew of them are gone."""
        self._standings.restore((*self._network.history.verdicts, *self._network.verdicts))

    def log_lifts(self) -> None:
        """Logs the quarantines that have been lifted, or the log would restore them one day."""
        network = self._network
        if lifts := self._standings.lifts((*network.history.verdicts, *network.verdicts)):
            network.verdicts += lifts
            network.flush_log()

    # Rulings

    def apply(self, ruling: Ruling, still_open: Iterable[Task]) -> None:
        """Records what a ruling shows about the job, the referees and the volunteers."""
        task, builds = ruling.task, self._roster.builds
        if task.stability is Stability.UNSTABLE:
            self._found_unstable(task, still_open)
        if ruling.outvoted and not self._trust.is_faulty(ruling.outvoted):
            self._found_faulty(ruling.outvoted)
        for reference in task.referee_results:
            for result in task.reproduced_by(reference):
                self._record.reproduced()
                builds.agreed(builds.of(result), builds.of(reference))
        self._penalize(ruling)

    def was_right(self, result: Result) -> None:
        """Counts a verified result towards `FORGIVEN_AFTER`."""
        count = self._right.get(result.group, 0) + 1
        if count >= FORGIVEN_AFTER:
            self._warned.pop(result.group, None)
            if self._standings.forgive(result.peer, result.group):
                count = 0
        keep_latest(self._right, result.group, count, GROUPS_MAX)

    def spot_checked(self, ruling: Ruling) -> None:
        """Takes the ruling on a faulty trusted node's replay of a committed update."""
        (peer,) = ruling.task.verifiers
        if ruling.why == UNDECIDED or not self._trust.is_faulty(peer):
            return
        if self._record.spot_checked(peer, has_passed=not ruling.why):
            self._network.emit("referee_restored", peer=peer)

    def _found_unstable(self, task: Task, still_open: Iterable[Task]) -> None:
        if not self.is_unstable and self._starts_from_commit(task):
            self.is_unstable = True
            self._excused = [task, *still_open]
            self._unstable_by = task.referee
            self._network.emit("unstable", step=task.after)

    def _found_faulty(self, referee: str) -> None:
        """Takes back what a trusted node has decided alone."""
        lifted = self._lift(self._record.outvoted(referee, self._network.now))
        if self._unstable_by == referee:
            self.is_unstable = False
        self._network.emit("referee_faulty", peer=referee, hosts=lifted)

    def _penalize(self, ruling: Ruling) -> None:
        task = ruling.task
        unexcused = (each for each in ruling.unproven if not self._is_excused(task, each))
        wrong = (*ruling.faulty, *unexcused)
        sole_referee = "" if task.second in task.results else task.referee
        if not wrong or self._trust.is_faulty(sole_referee):
            return
        for result in wrong:
            self._penalize_result(result, ruling, sole_referee)
        standing_left = sum(peer not in self._trust.referees for peer in self._roster.pool())
        if lifted := self._record.doubt(standing_left, self._network.now):
            self._network.emit("referees_doubted", step=task.after, hosts=self._lift(lifted))

    def _penalize_result(self, result: Result, ruling: Ruling, sole_referee: str) -> None:
        builds = self._roster.builds
        references = map(builds.of, ruling.task.referee_results)
        if not any(builds.agrees(builds.of(result), each) for each in references):
            # This is its build's trial, or the trusted nodes have just been upgraded.
            builds.failed(result.peer)
            self._roster.interrupted(result.group)
            return
        if self._record.are_doubted:
            self._roster.interrupted(result.group)
            return
        had_standing = self._trust.has_stake(result)
        if result in ruling.faulty:
            self._quarantine(result, ruling)
        else:
            self._not_reproduced(result, ruling.task)
        now = self._network.now
        self._record.penalized(Penalty(result.peer, result.group, had_standing, now, sole_referee))

    def _quarantine(self, result: Result, ruling: Ruling) -> None:
        assert ruling.reference is not None
        self._trust.reputation.invalid(result.peer)
        was_quarantined = self._standings.bars(result.peer)
        version = self._standings.quarantine(result.peer, result.group)
        if not was_quarantined:
            verdict = log_pb2.Verdict(
                host=result.peer,
                step=ruling.task.after,
                reports=(result.signed, ruling.reference.signed),
                ip_group=result.group,
                version=version,
            )
            self._network.quarantine(verdict)

    def _not_reproduced(self, result: Result, task: Task) -> None:
        """Puts an author on probation. A verifier, which had nothing to gain, is warned first."""
        group = result.group
        self._trust.reputation.doubt(result.peer)
        deserves_probation = result is task.update or group in self._warned
        if deserves_probation and self._trust.has_stake(result):
            self._standings.put_on_probation(result.peer, group)
        else:
            self._roster.missed(group)  # since it has taken a referee's time
        self._right.pop(group, None)
        keep_latest(self._warned, group, None, GROUPS_MAX)

    def _lift(self, penalties: Sequence[Penalty]) -> list[str]:
        """Lifts penalties, and returns the peers that had them."""
        for each in penalties:
            if self._standings.lift(each.peer) and each.had_standing:
                self._standings.grant(each.peer, each.group)
        return sorted(each.peer for each in penalties)

    def _is_excused(self, task: Task, result: Result) -> bool:
        """Whether instability explains why a result was not reproduced."""
        if task.stability is Stability.UNSTABLE and not self._starts_from_commit(task):
            return True
        if not self.is_unstable:
            return False
        # Since the job proved unstable, only machines that round like a referee have been asked to
        # train. So later updates have no such excuse, which any cheater would use.
        return result is not task.update or task in self._excused

    def _starts_from_commit(self, task: Task) -> bool:
        """False for provisional weights, which a false update may have made unstable."""
        history, digest = self._network.history, task.update.report.start_digest
        return any(
            rounds.start_digest_in(history, each) == digest for each in history.commits.commits
        )
