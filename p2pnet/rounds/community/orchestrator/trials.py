"""Trials: short inner loops by which strangers gain standing. Sans-I/O.

A trusted node replays a trial, and its update never counts. So no round waits for a newcomer, or
builds on its work. A trial also admits a build that no trusted node has.
"""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, replace

from p2pnet.errors import MalformedError
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.rounds import rounds
from p2pnet.rounds.algorithm.assignments import Assignment, assignment_in, assignment_of
from p2pnet.rounds.community.orchestrator.results import result_of
from p2pnet.rounds.community.orchestrator.roster import Roster
from p2pnet.rounds.community.orchestrator.verification_queue import VerificationQueue
from p2pnet.rounds.community.orchestrator.verification_task import Kind, Task
from p2pnet.rounds.orchestrator.round_ledger import RoundLedger
from p2pnet.v1 import common_pb2, pnode_pb2

# Of one sample each. Only a second step shows whether another build's optimizer agrees.
TRIAL_STEPS, BUILD_TRIAL_STEPS = 1, 2
# No round waits for a trial, so its download may take this many times what a round allows.
FETCH_PATIENCE = 8
TRIAL_STARTS_MAX = 2
# A trial understates a machine's speed: it includes polls and loading, and its batches are tiny.
TRIAL_OVERHEAD_S, TRIAL_SPEED_FACTOR = 10.0, 2.0
PER_REFEREE = 16  # in one round, so that a flood of newcomers cannot keep the referees busy


@dataclass(frozen=True, slots=True)
class Trial:
    """A newcomer's inner loop, which is `due` `patience_s` after it has fetched its weights."""

    start: pnode_pb2.RoundStart
    assignment: Assignment
    patience_s: float
    due: float
    is_fetching: bool = True


class Trials:
    """The trials of one network. `running` has those that are not reported yet, by peer."""

    def __init__(
        self,
        network: ControllerState,
        roster: Roster,
        queue: VerificationQueue,
        rng: random.Random,
    ) -> None:
        self.running: dict[str, Trial] = {}
        self._network = network
        self._roster = roster
        self._queue = queue
        self._rng = rng
        self._waiting: dict[str, None] = {}
        self._round = -1
        self._begun = 0  # the trials that have run during that round

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert not any(peer in self.running for peer in self._roster.trust.exempt)
        assert len(self.running) <= self._begun <= self._begun_max

    @property
    def _begun_max(self) -> int:
        return PER_REFEREE * len(self._roster.trust.referees)

    def offer(self, peer: str) -> None:
        """Queues a peer, if it needs a trial."""
        if self._is_due(peer):
            self._waiting[peer] = None

    def is_pending(self, peer: str) -> bool:
        """Whether a peer's trial is running, or is being replayed."""
        return peer in self.running or self._queue.has_trial_of(peer)

    def cancel(self, peer: str) -> None:
        """Ends the trial of a peer that has dropped out, if it has one."""
        self.running.pop(peer, None)

    def starting_weights(self) -> list[bytes]:
        """The digests of the weights that the running trials start from."""
        return [trial.start.digest for trial in self.running.values()]

    def advance(
        self, start: pnode_pb2.RoundStart | None, patience_s: float, ledger: RoundLedger
    ) -> None:
        """Ends the trials that are late, and begins those of random newcomers."""
        roster, now = self._roster, self._network.now
        for peer, trial in list(self.running.items()):
            if now >= trial.due or peer not in roster.by_peer:
                del self.running[peer]
                roster.late(peer)
            elif trial.is_fetching and not roster.lacks_weights(peer, trial.start.digest):
                self.running[peer] = replace(trial, is_fetching=False, due=now + trial.patience_s)
        if roster.round != self._round:
            self._round, self._begun = roster.round, len(self.running)
        while start and self._waiting and self._begun < self._begun_max:
            peer = self._rng.choice(list(self._waiting))
            del self._waiting[peer]
            if self._is_due(peer):
                steps = TRIAL_STEPS if roster.builds.is_admitted(peer) else BUILD_TRIAL_STEPS
                assignment = ledger.trial(min(steps, self._network.graph.rounds), self._rng)
                due = now + FETCH_PATIENCE * patience_s
                self.running[peer] = Trial(self._start_for_new(start), assignment, patience_s, due)
                self._begun += 1

    def _start_for_new(self, newest: pnode_pb2.RoundStart) -> pnode_pb2.RoundStart:
        """Slow newcomers share their starting weights, each of which the aggregator must keep."""
        if len(set(self.starting_weights())) < TRIAL_STARTS_MAX:
            return newest
        return max((trial.start for trial in self.running.values()), key=lambda start: start.step)

    def ask(self, peer: str, request: pnode_pb2.RoundRequest) -> None:
        """Adds a peer's trial to a request."""
        start, assignment = self.running[peer].start, self.running[peer].assignment
        request.after_step, request.start_digest = start.step, start.digest
        if (packed := assignment.to_proto()) is not None:
            request.assignment.CopyFrom(packed)
        else:
            request.steps, request.samples = assignment.steps, assignment.samples

    def is_asked_by(self, peer: str, request: pnode_pb2.RoundRequest) -> bool:
        """Whether a request was for the trial that a peer is running."""
        trial = self.running.get(peer)
        if trial is None:
            return False
        return (
            request.start_digest == trial.start.digest
            and assignment_in(request) == trial.assignment
        )

    def reported(self, peer: str, signed: common_pb2.Signed) -> None:
        """Has a trusted node replay a trial. Raises MalformedError, ForgedError."""
        trial = self.running[peer]
        signer, report = rounds.open_update(signed, self._network.network_id, (trial.start.digest,))
        assigned = peer, trial.assignment, trial.assignment.steps
        if (signer, assignment_of(report), report.steps) != assigned:
            raise MalformedError("sent an update for the wrong share")
        update = result_of(signed, report, peer, self._roster.trust.group_of(peer))
        del self.running[peer]
        self._measure_speed(peer, trial, update.load)
        task = Task(update, int(trial.start.step), trial.patience_s, Kind.TRIAL)
        self._queue.open(task)

    def _measure_speed(self, peer: str, trial: Trial, load: float) -> None:
        """Keeps a very slow newcomer from holding up a commit with its first replay."""
        took_s = self._network.now - (trial.due - trial.patience_s) - TRIAL_OVERHEAD_S
        if took_s > 0 and not trial.is_fetching:
            self._roster.trial_speeds[peer] = TRIAL_SPEED_FACTOR * load / took_s

    def postpone(self, seconds: float) -> None:
        """Moves all deadlines."""
        for peer, trial in self.running.items():
            self.running[peer] = replace(trial, due=trial.due + seconds)

    def deadline(self) -> float:
        """When `advance` must be called next."""
        return min((trial.due for trial in self.running.values()), default=math.inf)

    def _is_due(self, peer: str) -> bool:
        """Whether a peer needs a trial, and can begin one now."""
        roster, trust = self._roster, self._roster.trust
        if peer in trust.exempt or not roster.is_ready(peer):
            return False
        if roster.backoff(peer) is not None:
            return False
        if roster.builds.is_admitted(peer):
            needs_trial = trust.is_stranger(peer) and trust.penalty(peer) is None
        else:
            needs_trial = not roster.builds.has_failed(peer)
        return needs_trial and not self.is_pending(peer)
