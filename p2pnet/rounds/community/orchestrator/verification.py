"""Decides which updates are verified, and acts on the rulings. Sans-I/O.

It connects the `VerificationQueue` to the members' requests and replies, to `Penalties`, and to the
credits in the log.
"""

from __future__ import annotations

import math
import random
import statistics
from collections import deque
from collections.abc import Container, Sequence

from p2pnet.errors import MalformedError
from p2pnet.graph.attestations import may_compare
from p2pnet.graph.round_needs import UNCOMMITTED_MAX
from p2pnet.graph.training_mode import mode_of
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.rounds import rounds
from p2pnet.rounds.algorithm.assignments import TRAINERS_MAX, assignment_of
from p2pnet.rounds.community.orchestrator.penalties import Penalties
from p2pnet.rounds.community.orchestrator.results import Result, result_of
from p2pnet.rounds.community.orchestrator.roster import Roster
from p2pnet.rounds.community.orchestrator.screens import Screens
from p2pnet.rounds.community.orchestrator.verification_queue import (
    DroppedOut,
    VerificationQueue,
)
from p2pnet.rounds.community.orchestrator.verification_task import (
    Kind,
    Outcome,
    Ruling,
    Stability,
    Task,
)
from p2pnet.v1 import log_pb2, pnode_pb2

REPLAY_LIMIT = 2.25  # a verifier is too slow if its replays would take longer than so many rounds


class CommunityVerification:
    """The verification of one network's updates.

    Attributes:
        trained_samples: the samples of the updates that have counted.
        verified_samples: the samples of all replays.
    """

    def __init__(self, network: ControllerState, roster: Roster, rng: random.Random) -> None:
        self._network = network
        self._roster = roster
        self._trust = roster.trust
        self._rng = rng
        referee_s = rounds.ROUND_STALL_S + mode_of(network.graph).slow_step_s()
        self.queue = VerificationQueue(
            self._trust.referees,
            rng,
            referee_s,
            roster.pool,
            self._replay_s,
            self._agrees,
            self._trust.invitation_of,
            self._trust.is_vouched_for,
            self._can_reproduce,
        )
        self.penalties = Penalties(network, roster)
        self.screens = Screens()
        self.trained_samples = 0
        self.verified_samples = 0
        self._replays: dict[str, int] = {}  # by peer: its right replays since the last commit
        # Of the rounds that may be pending: their times, and the updates that a referee reproduced.
        self._rounds_s = deque[float](maxlen=UNCOMMITTED_MAX)
        self._refereed = deque[Result](maxlen=UNCOMMITTED_MAX * TRAINERS_MAX)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        self.queue.check()
        self.penalties.check()

    def job_begins(self) -> None:
        """Forgets the tasks of the last job, and what they have shown about it."""
        self.queue.clear()
        self.penalties.job_begins()
        self.screens.job_begins()
        self._rounds_s.clear()

    # Which updates are verified, and by whom

    def check_build(self, result: Result) -> None:
        """Raises MalformedError if no referee could be expected to reproduce a result."""
        builds = self._roster.builds
        if result.peer not in self._trust.exempt and not builds.admits(builds.of(result)):
            raise MalformedError("its result is from software that has not passed a trial")

    def begin(
        self,
        updates: Sequence[Result],
        after: int,
        patience_s: float,
        *,
        is_last: bool,
        round_s: float = math.inf,
        passed_screens: Container[str] = (),
    ) -> None:
        """Opens the tasks of a round, once all its updates are held.

        Args:
            after, patience_s: see `Task`.
            is_last: the round ends the job.
            round_s: the usual time for its inner loops.
            passed_screens: the authors whose updates have passed the `screens`.
        """
        if self._network.graph.plans_steps:  # verifiers may still be busy with a longer round
            self._rounds_s.append(round_s)
        trust, limit_s = self._trust, self._limit_s(max((round_s, *self._rounds_s)))
        tasks = []
        for update in updates:
            if update.peer in trust.exempt:
                continue
            if trust.must_be_refereed(update):
                self.queue.open(Task(update, after, patience_s, Kind.REQUIRED, limit_s))
                continue
            if not trust.has_standing(update):
                tasks.append(Task(update, after, patience_s, Kind.REQUIRED, limit_s, is_first=True))
                continue
            rate = trust.verification_rate(update.peer)
            is_picked = self._rng.random() < rate
            if trust.is_screened(update.peer):
                if is_picked or update.peer not in passed_screens:
                    tasks.append(Task(update, after, patience_s, Kind.REQUIRED, limit_s))
            elif update.report.assignment.is_gradient and update.peer not in passed_screens:
                # The outer step does not limit gradients, so no unusual one counts unverified.
                tasks.append(Task(update, after, patience_s, Kind.REQUIRED, limit_s))
            elif is_picked:
                kind = self._kind(rate, is_last=is_last)
                tasks.append(Task(update, after, patience_s, kind, limit_s))
        self.queue.draw(tasks, self._pool_for(tasks), trust.verifiers_per_update, self._network.now)

    def _kind(self, rate: float, *, is_last: bool) -> Kind:
        """Whether a round waits for the ruling on an update that was picked at this rate."""
        if rate >= 1:
            return Kind.REQUIRED
        if is_last:
            return Kind.REQUIRED  # the job's end drops all tasks, so a cheater would go unnoticed
        return Kind.SAMPLED

    def _limit_s(self, round_s: float) -> float:
        """How long a verifier may need for its replays before it counts as too slow."""
        if self._roster.has_fast_pool:
            # Nobody in it counts as too slow. Otherwise accomplices that are faster still would
            # replace its few honest verifiers.
            return math.inf
        return REPLAY_LIMIT * round_s + rounds.ROUND_GRACE_S

    def _pool_for(self, tasks: Sequence[Task]) -> list[str]:
        """The pool, without its slowest volunteer if that is too slow for most of these tasks.

        Leaving out one is as safe as if it had not joined. Leaving out all slow ones would raise
        the share of accomplices, who are always fast.
        """
        pool, speeds = self._roster.pool(), self._roster.assumed_speeds
        measured = [peer for peer in pool if peer in speeds and peer not in self._trust.referees]
        if tasks and measured:
            slowest = min(measured, key=speeds.__getitem__)
            samples = statistics.median_high(task.update.load for task in tasks)
            if samples > speeds[slowest] * tasks[0].limit_s:
                pool.remove(slowest)
        return pool

    def _replay_s(self, peer: str, task: Task) -> float:
        """A peer's time for a replay, by its updates or its trial; infinite if it cannot do it."""
        roster, builds = self._roster, self._roster.builds
        if not (roster.is_ready(peer) and self._can_reproduce(peer, task.update)):
            return math.inf
        fingerprints = roster.by_peer[peer].fingerprint, task.update.fingerprint
        may_draw_other_masks = builds.has_dropout and not may_compare(fingerprints)
        if may_draw_other_masks and not builds.admits(
            builds.declared[peer], builds.of(task.update)
        ):
            return math.inf
        speed = roster.assumed_speeds.get(peer, roster.trial_speeds.get(peer, math.inf))
        return task.update.load / speed

    def _can_reproduce(self, peer: str, update: Result) -> bool:
        """False for a machine of another precision that has arrived since the round was planned."""
        return update.is_reproducible_with(self._roster.rounding(peer))

    def _agrees(self, referee: str, result: Result) -> bool:
        builds = self._roster.builds
        return builds.agrees(builds.of(result), builds.declared.get(referee, ("", "")))

    # What rounds and the scheduler ask

    def may_build_on(self, update: Result) -> bool:
        """Whether an update may enter a provisional result before its ruling."""
        if update.peer in self._trust.exempt:
            return True
        return self._trust.has_standing(update) and not self.queue.is_disputed(update)

    def is_penalized(self, update: Result) -> bool:
        """Whether an update must not count, because its author has been caught meanwhile."""
        if update.peer in self._trust.exempt:
            return self._trust.is_faulty(update.peer)
        penalty = self._trust.standings.penalty(update.peer, update.group)
        if penalty is None:
            return False
        # On probation, an update still counts if a referee has reproduced it.
        return penalty.quarantined or update not in self._refereed

    def replay_chance(self, peer: str) -> float:
        """The probability that a peer's next update is verified."""
        if peer in self._trust.exempt:
            return 0.0
        rate = self._trust.verification_rate(peer)
        if self._trust.is_screened(peer):
            rate += (1 - rate) * self.screens.failed_share
        return rate

    def backlog_s(self) -> dict[str, float]:
        """How long each verifier will still be busy; empty until some trainer has been timed."""
        speeds = self._roster.assumed_speeds
        if not speeds:
            return {}
        median_speed = statistics.median(speeds.values())
        backlog: dict[str, float] = {}
        for task in self.queue:
            for peer in task.awaited:
                takes_s = task.update.load / speeds.get(peer, median_speed)
                done_s = self.queue.busy_s(task, peer, self._network.now)
                # A replay that is overdue by some time is expected to need that much more.
                backlog[peer] = backlog.get(peer, 0.0) + abs(takes_s - done_s)
        return backlog

    # Requests and replies

    def ask(self, peer: str, request: pnode_pb2.RoundRequest, *, is_trainer: bool) -> bool:
        """Adds a peer's next replay to a request. Returns whether it has one."""
        task = self.queue.task_for(peer, self._network.now, is_trainer=is_trainer)
        if task is None:
            return False
        request.replay.CopyFrom(task.update.inputs())
        if task.stability is Stability.TESTING:
            request.stability_test.CopyFrom(task.results[peer].signed)
            request.perturbs_float16 = task.involves_float16
        return True

    def replayed(
        self, peer: str, request: pnode_pb2.RoundRequest, reply: pnode_pb2.RoundReply
    ) -> None:
        """Takes a peer's answer about a replay. Raises MalformedError, ForgedError."""
        tasks = (task for task in self.queue if task.awaits(peer))
        task = next((task for task in tasks if task.update.inputs() == request.replay), None)
        if task is None:
            return  # the task was decided, or the peer replaced, during this poll
        if reply.replay_failed:
            self.queue.failed(task, peer)
        elif not reply.HasField("repeated"):
            self.queue.progressed(task, peer, reply.replayed_micro_batches, self._network.now)
        elif task.stability is not Stability.TESTING:
            self._take_replay(task, self._open_replay(peer, request.replay, reply))
        elif request.HasField("stability_test"):
            self.queue.tested(task, is_unstable=reply.unstable)

    def _take_replay(self, task: Task, result: Result) -> None:
        """One with a precision that the round was not planned for proves nothing by differing."""
        self._roster.states(result.peer, result.rounding)
        self.verified_samples += result.samples
        if result.digest == task.update.digest or task.update.is_reproducible_with(result.rounding):
            self.queue.replayed(task, result, self._network.now)
        else:
            self.queue.failed(task, result.peer)

    def _open_replay(
        self, peer: str, asked: pnode_pb2.UpdateReport, reply: pnode_pb2.RoundReply
    ) -> Result:
        signer, report = rounds.open_update(
            reply.repeated, self._network.network_id, (asked.start_digest,), asked.trainer
        )
        result = result_of(reply.repeated, report, peer, self._trust.group_of(peer))
        is_same_loop = report.steps == asked.steps and assignment_of(report) == assignment_of(asked)
        if signer != peer or not is_same_loop:
            raise MalformedError("it has replayed another inner loop than it was asked to")
        self.check_build(result)
        return result

    def comparisons(self) -> list[pnode_pb2.Inspection]:
        """The comparisons that the aggregator should make."""
        return [
            pnode_pb2.Inspection(report=result.signed, reference=reference.signed)
            for _, result, reference in self.queue.comparisons()
        ]

    def compared(self, asked: pnode_pb2.Inspection, found: pnode_pb2.Inspected) -> None:
        """Takes the outcome of a comparison."""
        if found.near:
            outcome = Outcome.NEAR
        elif found.held:
            outcome = Outcome.FAR
        elif found.problem:
            outcome = Outcome.FAILED
        else:
            outcome = Outcome.MISSING
        for task, result, reference in self.queue.comparisons():
            if result.signed == asked.report and reference.signed == asked.reference:
                self.queue.compared(task, result, reference, outcome)

    # Rulings and commits

    def advance(self) -> list[Ruling]:
        """Replaces verifiers that are late or gone, and enforces the rulings of finished tasks.

        Returns the rulings on updates and trials.
        """
        verifiers = (peer for task in self.queue for peer in task.verifiers)
        ready = self._roster.ready((*self._trust.referees, *verifiers))
        rulings = []
        merely_slow = self._time_late_verifiers()
        for effect in self.queue.advance(ready, self._network.now):
            match effect:
                case DroppedOut(peer, is_gone) if is_gone or peer in merely_slow:
                    self._roster.interrupted(self._trust.group_of(peer))
                case DroppedOut(peer):
                    self._roster.late(peer)
                case Ruling(task) if task.kind is Kind.SPOT_CHECK:
                    self.penalties.spot_checked(effect)
                case Ruling():
                    self._enforce(effect)
                    rulings.append(effect)
        return rulings

    def _time_late_verifiers(self) -> set[str]:
        """Gives a speed to late verifiers that have never trained, and spares them further replays.

        A slow one would otherwise be drawn again and again, and so never be free to train. Returns
        them, since they are not to blame for a deadline that was set without knowing their speed.
        """
        roster, now, timed = self._roster, self._network.now, set[str]()
        for task in self.queue:
            for peer in task.awaited:
                if peer not in roster.speeds and now >= task.due.get(peer, math.inf):
                    busy_s = self.queue.busy_s(task, peer, now)
                    if busy_s > min(task.limit_s, task.patience_s / 2):  # or else it has failed
                        roster.too_slow(peer, task.update.load, busy_s)
                        self.queue.excuse(peer)
                        timed.add(peer)
        return timed

    def _enforce(self, ruling: Ruling) -> None:
        """Penalizes the peers that were wrong, and credits those that were right."""
        task, update = ruling.task, ruling.task.update
        self._network.emit("repeated", step=task.after, peer=update.peer, reason=ruling.why)
        self.penalties.apply(ruling, self.queue)
        for replay in ruling.right_replays:
            self._replays[replay.peer] = self._replays.get(replay.peer, 0) + 1
            self._roster.delivered(replay.group)
            self.penalties.was_right(replay)
        if ruling.why:
            return
        self._trust.reputation.valid(update.peer)
        self.penalties.was_right(update)
        if is_refereed := ruling.reference is not None:
            self._refereed.append(update)
        has_earned_it = is_refereed or task.is_first
        if has_earned_it and self._trust.standings.grant(update.peer, update.group):
            self._network.emit("standing_gained", peer=update.peer, step=task.after)

    def committed(self, updates: Sequence[Result], after: int, patience_s: float) -> None:
        """Takes the updates of a commit. Each faulty trusted node replays one, as a spot check."""
        for update in updates:
            self._roster.delivered(update.group)
        for peer in self._trust.referee_record.faulty:
            is_suitable = peer not in self._roster.by_peer or self._can_reproduce(peer, updates[0])
            if is_suitable and not self.queue.is_busy(peer):
                due = {peer: self._network.now + patience_s + rounds.ROUND_STALL_S}
                self.queue.open(
                    Task(updates[0], after, patience_s, Kind.SPOT_CHECK, verifiers=(peer,), due=due)
                )

    def take_credits(self, updates: Sequence[Result]) -> list[log_pb2.Credit]:
        """The credits for the updates of a commit, and for the replays since the last one."""
        credits = {
            peer: log_pb2.Credit(peer_id=peer, replays=count)
            for peer, count in self._replays.items()
        }
        self._replays = {}
        for update in updates:
            credit = credits.setdefault(update.peer, log_pb2.Credit(peer_id=update.peer))
            credit.updates += 1
            credit.steps += update.report.steps
            credit.samples += update.samples
            self.trained_samples += update.samples
        return [credits[peer] for peer in sorted(credits)]
