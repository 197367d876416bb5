"""One round of a community, from its plan to its commit. Sans-I/O.

An update counts if it is in the outer step of a round that is committed. For that:

1. Its trainer reports it in time, and the aggregator can fetch it (`PendingRound.collect`).
2. No ruling rejects it, and its author is not penalized meanwhile (`PendingRound.valid_authors`).
3. The rulings that the round must wait for have been made (`PendingRound.has_required_rulings`).

If an update is rejected after the outer step was requested, the round goes back to `VERIFYING`, and
the outer step is repeated without that update. The round's other updates are kept. Later rounds
have started from the wrong weights, so the coordinator discards them.

Nothing is undone once a round is `COMMITTING`. Only with `check: auto` can a ruling come so
late: it then penalizes the author, but the update stays in the weights.
"""

from __future__ import annotations

import math
import statistics
from dataclasses import replace
from enum import Enum, auto

from p2pnet.errors import MalformedError
from p2pnet.graph.settings import SOME
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.refusals import clip
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.rounds.algorithm.assignments import samples_of
from p2pnet.rounds.community.orchestrator.results import Result, result_of
from p2pnet.rounds.community.orchestrator.roster import Roster
from p2pnet.rounds.community.orchestrator.round_clock import RoundClock
from p2pnet.rounds.community.orchestrator.screens import Sketch
from p2pnet.rounds.community.orchestrator.update_collector import WITHHELD, UpdateCollector
from p2pnet.rounds.community.orchestrator.verification import CommunityVerification
from p2pnet.rounds.community.orchestrator.verification_task import Ruling
from p2pnet.rounds.orchestrator.round_ledger import RoundLedger
from p2pnet.rounds.orchestrator.round_strategy import opened
from p2pnet.v1 import common_pb2
from p2pnet.v1.pnode_pb2 import Inspected, Inspection, RoundReply, RoundStart, UpdateReport

# The time for one short sample is mostly overhead. So in rounds of one step, a trainer's speed is
# averaged with its earlier one, which counts as this many samples.
SMOOTHING_SAMPLES = 2


class Phase(Enum):
    """What a round is waiting for."""

    COLLECTING = auto()  # trainers run their inner loops, and the aggregator fetches their updates
    VERIFYING = auto()  # all updates are held, but some need a ruling before the outer step
    OUTER_STEP = auto()  # the aggregator combines the updates
    PROVISIONAL = auto()  # later rounds may start from its result, while verifiers finish
    COMMITTING = auto()  # it is final, and waits for its own commit or for that of a later round


_TRANSITIONS = {
    Phase.COLLECTING: (Phase.VERIFYING,),
    Phase.VERIFYING: (Phase.OUTER_STEP,),
    Phase.OUTER_STEP: (Phase.PROVISIONAL, Phase.VERIFYING),
    Phase.PROVISIONAL: (Phase.COMMITTING, Phase.VERIFYING),
    Phase.COMMITTING: (),
}


class PendingRound:
    """A round that is not committed yet. Only its own methods change it.

    Args:
        start: its starting weights.
        ledger: has begun this round, and no later one.
        slack_s: see `RoundClock`.

    Attributes:
        new_step: the job's step that it reaches; known once the outer step is requested.
        result: the weights after its outer step, once the aggregator has published them.
        held_by: the other trusted nodes that have repeated that outer step.
        has_rejection: whether a ruling has rejected one of its updates.
        has_wrapped_up: whether its stragglers have been told to end their inner loops.
    """

    def __init__(
        self,
        network: ControllerState,
        roster: Roster,
        verification: CommunityVerification,
        start: RoundStart,
        ledger: RoundLedger,
        slack_s: float,
    ) -> None:
        self._network = network
        self._roster = roster
        self._verification = verification
        self.start = start
        self.ledger = ledger
        self.assignments = ledger.plan.assignments
        self._loads = {
            peer: each.samples_in(each.steps) * each.length
            for peer, each in self.assignments.items()
        }
        self._declared = {peer: roster.rounding(peer) for peer in self.assignments}
        self.clock, self.trainers = self._start_clock(slack_s)
        self.new_step = 0
        self.result: RoundStart | None = None
        self.held_by: set[str] = set()
        self.has_rejection = False
        self.has_wrapped_up = False
        self._phase = Phase.COLLECTING
        self._asked_at: dict[str, float] = {}  # when each trainer was told of its inner loop
        self._updates: dict[str, Result] = {}  # by author
        is_screened = roster.trust.samples_registered  # even if the charter changes meanwhile
        is_sampled = roster.trust.check_mode == SOME
        self._needs_sketches = is_screened or (is_sampled and ledger.plan.is_gradient)
        self._sketches: dict[str, Sketch] = {}  # by author
        self._verified: list[str] = []  # the authors whose updates a ruling has accepted
        self._failed: list[str] = []  # see `failed_on_provisional_weights`
        self._interrupted_transfers = 0
        self._last_report_at = 0.0
        self._fetching_s = 0.0  # from the last report until all updates were held
        self._outer_step_began = 0.0

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        self.trainers.check()
        assert self._updates.keys() <= self._asked_at.keys() <= self.assignments.keys()
        if self._phase is not Phase.COLLECTING:
            assert self.trainers.is_complete
        if self._phase in (Phase.COLLECTING, Phase.VERIFYING):
            assert not self.trainers.counted
        else:
            assert self.trainers.counted
            assert self.new_step > self.after
        if self._phase is Phase.COMMITTING:
            assert not self._verification.queue.is_awaiting_ruling(self.counted_updates)
        assert (self.result is not None) == (self._phase in (Phase.PROVISIONAL, Phase.COMMITTING))

    @property
    def phase(self) -> Phase:
        """What it is waiting for."""
        return self._phase

    @property
    def after(self) -> int:
        """The job's step that it starts from."""
        return int(self.start.step)

    @property
    def usual_load(self) -> float:
        """The median trainer's work; see `Result.load`."""
        return statistics.median_low(self._loads.values())

    @property
    def counted_updates(self) -> list[Result]:
        """The updates in its outer step."""
        return [self._updates[peer] for peer in self.trainers.counted]

    @property
    def reports(self) -> list[common_pb2.Signed]:
        """The authors' signed statements of `counted_updates`."""
        return [update.signed for update in self.counted_updates]

    @property
    def unverified_authors(self) -> list[str]:
        """For its commit: the volunteers whose updates count although nobody has replayed them."""
        return [peer for peer in self.trainers.counted if not self._is_sound(peer)]

    def _is_sound(self, author: str) -> bool:
        return author in self._verified or author in self._roster.trust.exempt

    @property
    def result_digest(self) -> bytes:
        """The digest of `result`; empty without one."""
        return b"" if self.result is None else self.result.digest

    @property
    def has_unverified_updates(self) -> bool:
        """For `p2pnet status`: whether a reported update waits for its download or its ruling."""
        if self._phase is Phase.COLLECTING:
            return bool(self.trainers.unfetched)
        return self._verification.queue.is_awaiting_ruling(self.valid_updates)

    @property
    def needed_more_slack(self) -> bool:
        """Whether a deadline has interrupted the transfers of most of its volunteers."""
        volunteers = sum(peer not in self._roster.trust.exempt for peer in self.assignments)
        return 2 * self._interrupted_transfers > volunteers

    def deadline(self) -> float:
        """When `collect` must be called next.

        Later phases need no deadline. Each replay has its own, and the aggregator's transfers time
        out for lack of progress, however long they take.
        """
        if self._phase is not Phase.COLLECTING:
            return math.inf
        return min(self.trainers.deadline(), self._wrap_up_at)

    def postpone(self, seconds: float) -> None:
        """Takes a stall of the orchestrator out of the round's deadlines and measured times."""
        self.trainers.postpone(seconds)
        self._asked_at = {peer: at + seconds for peer, at in self._asked_at.items()}
        self._last_report_at += seconds
        self._outer_step_began += seconds

    def _enter(self, phase: Phase) -> None:
        assert phase in _TRANSITIONS[self._phase], f"a round goes from {self._phase} to {phase}"
        self._phase = phase

    def _start_clock(self, slack_s: float) -> tuple[RoundClock, UpdateCollector]:
        """Estimates the round's length from the speeds that earlier rounds have shown."""
        graph, roster, speeds = self._network.graph, self._roster, self._roster.assumed_speeds
        delays_s = self.ledger.plan.delays_s
        times = [
            delays_s.get(peer, 0.0) + load / speeds[peer]
            for peer, load in self._loads.items()
            if peer in speeds
        ]
        clock = RoundClock(self._network.now, statistics.median_low(times or [0.0]), slack_s)
        are_most_speeds_known = 2 * len(times) > len(self.assignments)
        if len(self.assignments) > 1 and are_most_speeds_known:
            clock.planned_s = clock.expected_s
            clock.is_rough = self.ledger.plan.job.has_rough_speeds
        return clock, UpdateCollector(
            {peer: each.samples for peer, each in self.assignments.items()},
            clock,
            roster.trust.referees,
            trusted_s=self.usual_load / (roster.trusted_speed or math.inf),
            slow_s=mode_of(graph).slow_pass_s() + slack_s,
        )

    # COLLECTING

    def ask(self, peer: str) -> None:
        """Notes that a trainer is told of its inner loop. Its time counts from the first call."""
        self._asked_at.setdefault(peer, self._network.now)

    def was_asked(self, peer: str) -> bool:
        """Whether a trainer knows of its inner loop. It may have to finish a replay first."""
        return peer in self._asked_at

    def progressed(self, peer: str, reply: RoundReply) -> None:
        """Takes a trainer's progress, of which it cannot claim more than was assigned."""
        assigned = self.assignments[peer]
        steps = min(reply.steps, assigned.steps)
        micro_batches = min(reply.micro_batches, self.ledger.micro_batches_max(assigned))
        self.trainers.parts[peer].advance(steps, micro_batches, self._network.now, reply.step_share)

    def reported(self, peer: str, signed: common_pb2.Signed, report: UpdateReport) -> float:
        """Takes a trainer's update, and returns how long it took. Raises MalformedError."""
        update = result_of(signed, report, peer, self._roster.trust.group_of(peer))
        is_mixed = self.ledger.plan.job.conditions.mixes_precisions
        update = replace(update, length=self.assignments[peer].length, is_mixed=is_mixed)
        self._verification.check_build(update)
        self._roster.states(peer, update.rounding)
        is_trusted = peer in self._roster.trust.exempt
        if not (is_trusted or update.is_reproducible_with(self._declared[peer])):
            # No referee would replay it, so a cheater could try a false update without a penalty.
            raise MalformedError("its update has another precision than it had declared")
        self._updates[peer] = update
        self.trainers.finished(peer, samples_of(report), report.steps, self._network.now)
        self._last_report_at = self._network.now
        return self._measure_speed(peer)

    def dropped_out(self, peer: str, why: str) -> None:
        """Does without a peer, if it is still training."""
        if peer in self.trainers.working:
            self.trainers.leave_out(peer, why)

    def failed_on_provisional_weights(self, peer: str, why: str) -> None:
        """Does without a trainer whose failure a false update of the last round may have caused.

        The trainer is blamed only if this round is committed, which proves its start sound.
        """
        self.trainers.leave_out(peer, why)
        self._failed.append(peer)

    def fetches(self) -> list[Inspection]:
        """The updates that the aggregator should fetch."""
        return [
            Inspection(report=self._updates[peer].signed, sketch=self._needs_sketches)
            for peer in self.trainers.unfetched
        ]

    def fetch_ended(self, signed: common_pb2.Signed, found: Inspected) -> None:
        """Takes the aggregator's report of whether it could download an update."""
        for peer in self.trainers.unfetched:
            if self._updates[peer].signed != signed:
                continue
            if found.problem:  # which is not the trainer's fault
                self.trainers.leave_out(
                    peer, f"the aggregator cannot take its update: {clip(found.problem)}"
                )
                continue
            if not found.held:
                self.trainers.leave_out(peer, WITHHELD)
                self._roster.missed(self._updates[peer].group)
                continue
            self.trainers.fetched(peer)
            if found.sketch.signs:  # only if it was asked for
                self._sketches[peer] = Sketch.of(
                    found.sketch, self._updates[peer].load, is_gradient=self.ledger.plan.is_gradient
                )
            if peer in self._roster.by_peer:
                # This includes the upload, so that a peer with a slow uplink gets a smaller share.
                self._measure_speed(peer)

    def collect(self) -> list[str]:
        """Applies the deadlines, and begins the verification once all updates are held.

        Returns the stragglers that should end their inner loops now.
        """
        self._leave_out_absent_and_late()
        stragglers = self.wrap_up() if self._network.now >= self._wrap_up_at else []
        if self.trainers.is_complete:
            self._enter(Phase.VERIFYING)
            self._fetching_s = self._network.now - self._last_report_at
            # Verifiers are drawn only now, when no author can change or withdraw its update.
            self._verification.begin(
                self.valid_updates,
                self.after,
                self.clock.replay_s,
                is_last=self.ledger.plan.is_last,
                round_s=self.clock.round_s,
                passed_screens=self._verification.screens.screen_round(self._sketches),
            )
            if self._network.graph.plans_steps and self.ledger.plan.is_last:
                self._verification.queue.relieve_last_verifiers(self._network.now)
        return stragglers

    def _leave_out_absent_and_late(self) -> None:
        roster, trainers, now = self._roster, self.trainers, self._network.now
        for peer in (*trainers.working, *trainers.unfetched):
            if peer not in roster.by_peer:
                trainers.leave_out(peer, "has left or failed")
        for peer in filter(self.was_asked, trainers.tick(now)):
            if roster.lacks_weights(peer, self.start.digest) or peer in self._updates:
                self._interrupted_transfers += 1
            roster.late(peer)
            if peer not in self._updates:
                samples = self.assignments[peer].samples_in(max(1, trainers.parts[peer].steps))
                roster.too_slow(
                    peer, samples * self.assignments[peer].length, now - self._asked_at[peer]
                )

    @property
    def _wrap_up_at(self) -> float:
        if self.has_wrapped_up or self.ledger.plan.waits_for_all_steps:
            return math.inf
        return self.trainers.wrap_up_at

    @property
    def done_share(self) -> float:
        """About how much of its inner loops is done."""
        done = (part.steps + part.step_share for part in self.trainers.parts.values())
        return min(1.0, sum(done) / sum(each.steps for each in self.assignments.values()))

    def wrap_up(self) -> list[str]:
        """Returns the trainers that should end their inner loops now."""
        for peer in self.trainers.working:
            if not self.was_asked(peer):
                self.trainers.leave_out(peer, "was still verifying")
        self.has_wrapped_up = True
        return self.trainers.working

    def _measure_speed(self, peer: str) -> float:
        """Times a trainer on this node's clock, since its own word must not raise its share."""
        took_s = self._network.now - self._asked_at[peer]
        load, seconds = self._updates[peer].load, took_s
        if self.assignments[peer].is_gradient and (speed := self._roster.assumed_speeds.get(peer)):
            load, seconds = load + SMOOTHING_SAMPLES, seconds + SMOOTHING_SAMPLES / speed
        self._roster.trained(peer, load, seconds, seconds)
        return took_s

    # VERIFYING. Rulings also arrive in the two phases that follow.

    def ruled(self, ruling: Ruling) -> None:
        """Takes a ruling, and ignores it if it is on another round's update."""
        update = ruling.task.update
        if self._updates.get(update.peer) is not update:
            return
        if ruling.why:
            self.trainers.leave_out(update.peer, ruling.why)
            self.has_rejection = True
        else:
            self._verified.append(update.peer)

    def leave_out_penalized(self) -> None:
        """Leaves out the authors that have been penalized meanwhile."""
        for peer, update in self._updates.items():
            if self._verification.is_penalized(update):
                self.trainers.leave_out(peer, "has lost its standing")

    @property
    def valid_authors(self) -> tuple[str, ...]:
        """The trainers whose updates count, as far as is known."""
        return tuple(sorted(update.peer for update in self.valid_updates))

    @property
    def valid_updates(self) -> list[Result]:
        """The updates of the `valid_authors`."""
        return [each for each in self._updates.values() if not self.trainers.is_left_out(each.peer)]

    @property
    def has_required_rulings(self) -> bool:
        """Whether all rulings have been made that must precede its commit."""
        return not self._verification.queue.blocks_commit(self.after, self._updates.values())

    @property
    def may_be_provisional(self) -> bool:
        """Whether later rounds may build on it: all authors have standing, and none is disputed."""
        return all(map(self._verification.may_build_on, self.valid_updates))

    def request_outer_step(self, authors: tuple[str, ...]) -> None:
        """Fixes the updates for the outer step. The aggregator's next poll asks for it."""
        self._enter(Phase.OUTER_STEP)
        self.trainers.counted = authors
        self.new_step = self.ledger.conclude(opened(self.reports), {})
        self._outer_step_began = self._network.now

    # OUTER_STEP and PROVISIONAL

    def withdraw_outer_step(self) -> None:
        """Forgets the outer step, because one of its updates is rejected."""
        self._enter(Phase.VERIFYING)
        self.trainers.counted = ()
        self.result = None
        self.held_by.clear()

    def outer_step_published(self, aggregator: str, result: RoundStart) -> float:
        """Takes the new weights. Returns how long trainers have had to wait for the aggregator."""
        self._enter(Phase.PROVISIONAL)
        self.result = result
        self._verification.queue.resumed(aggregator, self._outer_step_began, self._network.now)
        return self._fetching_s + self._network.now - self._outer_step_began

    def outer_step_repeated(self, peer: str) -> None:
        """Notes that another trusted node has stored the states of `result`."""
        self.held_by.add(peer)

    # The end

    def begin_commit(self) -> None:
        """Makes its updates final."""
        self._enter(Phase.COMMITTING)
        self._verification.committed(self.counted_updates, self.after, self.clock.replay_s)
        if not self.has_rejection:  # a false update distorts the scores of the others
            honest = (each for peer, each in self._sketches.items() if self._is_sound(peer))
            self._verification.screens.were_honest(honest)
        for peer in self._failed:
            self._roster.missed(self._roster.trust.group_of(peer))

    def note_rejections(self) -> None:
        """Records for `p2pnet status` whose updates have not counted."""
        for peer, part in self.trainers.parts.items():
            if peer in self._roster.by_peer:
                why = f"its last update did not count: {part.why}" if part.why else ""
                self._roster.rejected[peer] = why
