"""The orchestrator's side of DiLoCo: runs rounds until the job's last step is committed.

Any peer with enough memory takes part, from the next round on. The orchestrator polls each peer:
first to get ready, then for its inner loop, and finally to apply the outer step to the accepted
pseudo-gradients. `Round` decides which are accepted. `RoundVerification` decides who
recomputes whose work, which may overlap with the next round.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from dataclasses import replace

from p2pnet.base.core import Tick
from p2pnet.base.keys import short
from p2pnet.errors import RemoteError
from p2pnet.graph.training_mode import mode_of
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.rounds import rounds
from p2pnet.rounds.algorithm.assignments import (
    TRAINERS_MAX,
    Assignment,
    assignment_in,
    samples_of,
)
from p2pnet.rounds.algorithm.precision import Rounding, mixes_precisions
from p2pnet.rounds.orchestrator import job_timeline
from p2pnet.rounds.orchestrator.participants import Participant, Participants
from p2pnet.rounds.orchestrator.round_commits import with_holders
from p2pnet.rounds.orchestrator.round_ledger import RoundLedger
from p2pnet.rounds.orchestrator.round_status import round_detail, round_status
from p2pnet.rounds.orchestrator.round_strategy import INCOMPLETE, RoundStrategy, opened
from p2pnet.rounds.planning.round_planner import plan_round
from p2pnet.rounds.planning.step_cost import StepCost
from p2pnet.rounds.swarm.round import (
    Commit,
    Event,
    Failed,
    Finished,
    GiveUp,
    InnerProgress,
    OuterStepDone,
    Phase,
    RequestOuterStep,
    Round,
    Verified,
    WrapUp,
)
from p2pnet.rounds.swarm.verification import Finding, RoundVerification, SignedUpdate
from p2pnet.rounds.timings import IDLE_POLL_S
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2, pnode_pb2
from p2pnet.verification.verifier_shell import NodeVerifier

logger = logging.getLogger(__name__)

WAITING_EVERY_S = 2.0  # for a peer that has finished its inner loop


class DilocoTraining(RoundStrategy):
    """Trains a network in rounds among equal peers, which all apply the outer step."""

    _keeps_work = True

    def __init__(self, network: ControllerState, verifier: NodeVerifier | None) -> None:
        super().__init__(network, verifier)
        self._verifier = None
        if verifier is not None:
            self._verifier = RoundVerification(verifier.arbiter(network))
        self._workers = Participants(network)
        self._round: Round | None = None
        self._ledger: RoundLedger  # set when a job begins
        self._start_digest = b""
        self._after = self._new_step = 0  # the steps before and after the round
        self._made: dict[str, common_pb2.Signed] = {}  # signed pseudo-gradients, by peer
        self._updates: tuple[common_pb2.Signed, ...] = ()  # the accepted ones, once that is decided
        self._began = self._concluded_at = 0.0
        self._ahead_since = math.inf  # when peers were told to start the next round
        self._missed: list[str] = []  # peers that have missed the last step; others repeat it

    def round_status(self) -> orchestrator_pb2.RoundStatus | None:
        if self._round is None:
            return None
        return round_status(self._round, self._ledger.plan)

    @property
    def detail(self) -> str:
        """A sentence about the round's progress, or why the job is blocked."""
        if not self._may_commit:
            return super().detail
        if self._open is None:
            if self._abort_reason:
                return f"the last round had no result: {self._abort_reason}"
            why = next((p.why for p in self._workers.by_peer.values() if p.why), "")
            if self._round is not None and not why:
                return "the next round is starting"
            if not why and any(each.invited for each in self._workers.by_peer.values()):
                return "the peers are loading the model and the data"
            return f"no peer is training it yet{why and ': '}{why}"
        is_verifying = any(part.unsure and not part.why for part in self._open.parts.values())
        return round_detail(self._open, self._ledger.plan, is_verifying=is_verifying)

    def check(self) -> None:
        super().check()
        if self._open is not None:
            self._open.check()
        if self._verifier is not None:
            self._verifier.check()

    def deadline(self) -> float | None:
        now, retry_at = self._network.now, self.commits.retry_at
        times = [] if retry_at is None else [retry_at]
        if not self._may_commit:
            times += [self._workers.by_peer[peer].at for peer in self._still_polled()]
            return min(times, default=None)
        times += [peer.at for peer in self._workers.by_peer.values() if not peer.is_polled]
        if any(peer not in self._workers.by_peer for peer in self._network.hosts.alive):
            times.append(now)
        if self._open:
            times.append(self._open.deadline() or math.inf)
        elif self._gather_until is not None:
            times.append(max(self._gather_until, self._waits_until))
        if self._verifier is not None:
            times.append(self._verifier.deadline())
        return min(times, default=None)

    def tick(self) -> None:
        self.commits.tick()
        network = self._network
        if network.job is None and self._job and self._ledger.wraps_up and not self.commits.busy:
            self._job = b""  # it may have been stopped, and peers would train on for a lease
            self._wrap_up(() if self._round is None else self._round.peers, network.committed_step)
        self._advance()

    def _advance(self) -> None:
        if not self._may_commit:
            for peer in self._still_polled():
                if self._network.now >= self._workers.by_peer[peer].at:
                    self._ask(peer)
            return
        network, now = self._network, self._network.now
        self._follow_job()
        if self._open and self._after != network.committed_step:
            self._round = None  # the network was rolled back
        if self._open:
            for peer in self._open.peers:
                if peer not in network.hosts.alive:
                    self._feed_round(Failed(peer, "has left or failed"))
                elif not network.hosts.may_host(peer, now):  # not polled, so it has no vote
                    self._feed_round(Failed(peer, "is leaving or excluded"))
            self._feed_round(Tick())
        if self.commits.busy:
            return  # the round has ended and is being committed
        if not self._open:
            self._begin()
        for peer in self._workers.by_peer.keys() - network.hosts.alive:
            del self._workers.by_peer[peer]
        if self._verifier is not None:
            since = min((int(c.step) for c in network.history.commits.commits), default=0)
            for found in self._verifier.reassign(self._workers.verifiers(), now, since):
                self._apply_finding(found)
        count = sum(p.ready or p.is_polled for p in self._workers.by_peer.values())
        for peer in network.hosts.alive:
            worker = self._workers.by_peer.setdefault(peer, Participant(heard_at=now))
            if worker.is_polled or now < worker.at:
                continue
            if network.hosts.may_host(peer, now) and (worker.ready or count < TRAINERS_MAX):
                count += not worker.ready
                self._ask(peer)
            else:
                worker.at = now + IDLE_POLL_S
        self._timeline.update({peer: self._activity(peer) for peer in self._workers.by_peer}, now)

    def _activity(self, peer: str) -> job_timeline.Activity:
        worker = self._workers.by_peer[peer]
        if not worker.ready:
            return job_timeline.LOADING if worker.invited else job_timeline.LEFT_OUT
        if self._open is None:
            return job_timeline.AWAITS_START
        if self._updates:  # each peer fetches them all, and applies the outer step
            return job_timeline.AGGREGATING
        if peer in self._assignments and peer not in self._made:
            return job_timeline.TRAINING
        return job_timeline.VERIFYING if self._is_verifying(peer) else job_timeline.AWAITS_TRAINERS

    def _forget_rounds(self) -> None:
        self._round, self._ahead_since = None, math.inf
        self._ledger = self._new_ledger()

    def _after_poll(self, peer: str, event: m.HostReplied | m.HostFailed) -> None:
        self._advance()

    def _drop(self, peer: str, request: pnode_pb2.RoundRequest, why: str) -> None:
        if self._open and request.after_step == self._after:
            self._feed_round(Failed(peer, why))

    def _take_reply(
        self,
        peer: str,
        worker: Participant,
        request: pnode_pb2.RoundRequest,
        reply: pnode_pb2.RoundReply,
    ) -> None:
        now, is_now = self._network.now, request.after_step == self._after and bool(self._open)
        worker.ready |= reply.ready
        if reply.HasField("repeated"):
            self._recomputed(peer, request, reply)
        takes_part = self._round is not None and peer in self._round.peers
        if is_now and takes_part:
            if not self._updates and (peer in self._made or peer not in self._assignments):
                worker.at = now + WAITING_EVERY_S
            self._take_progress(peer, worker, request, reply)
        elif takes_part and self._open:
            worker.at = now  # that poll was about the previous round
        elif reply.ready:
            worker.at = now + IDLE_POLL_S

    @property
    def _open(self) -> Round | None:
        """The round in progress, if any."""
        return self._round if self._round and self._round.phase is not Phase.OVER else None

    @property
    def _assignments(self) -> Mapping[str, Assignment]:
        return self._ledger.plan.assignments

    def _begin(self) -> None:
        """Starts a round once all candidates are ready, or `GATHER_S` has passed."""
        network, now = self._network, self._network.now
        speeds = self._speeds()
        if not speeds or not self._may_begin(self._is_anybody_coming):
            return
        if not self._last_step_retries:
            self._missed.clear()
        speeds = {peer: speeds[peer] for peer in speeds if peer not in self._missed} or speeds
        if self._ends_alone:
            alone = max(speeds, key=lambda peer: (peer == network.referee, speeds[peer]))
            speeds = {alone: speeds[alone]}
        if network.committed_step not in (self._after, self._new_step):  # by a rollback
            self._ledger = self._new_ledger()
        links = [network.hosts.members.get(peer) for peer in speeds]
        self._after = network.committed_step
        conditions = replace(self._times.conditions(links), mixes_precisions=self._mixes_precisions)
        plan = plan_round(self._ledger.view(self._after, conditions), speeds)
        self._ledger.begin(plan)
        shares = {peer: each.samples for peer, each in plan.assignments.items()}
        assert network.history.commit is not None
        self._start_digest = rounds.start_digest_in(network.history, network.history.commit)
        self._updates = ()
        self._made.clear()
        # Include peers that are still getting ready; otherwise the quickest would be the majority.
        willing = [peer for peer, trainer in self._workers.present().items() if trainer.invited]
        idle = [peer for peer in willing if peer not in shares]
        verified = self._verifier is not None
        patience = float(plan.waits_for_all_steps) if self._ledger.wraps_up else None
        self._began, self._ahead_since = min(now, self._ahead_since), math.inf
        me, slow_s = network.referee, mode_of(network.graph).slow_pass_s()
        self._round = Round(
            shares, now, me, idle, verified, patience, now - self._began, slow_s=slow_s
        )
        for peer in self._round.peers:
            self._workers.by_peer[peer].states, self._workers.by_peer[peer].at = None, now
        self._begun(plan)

    @property
    def _mixes_precisions(self) -> bool:
        """Whether peers verify each other that do so; see `algorithm.precision`."""
        fingerprints = filter(None, self._workers.verifiers().values())
        return self._verifier is not None and mixes_precisions(map(Rounding, fingerprints))

    def _is_anybody_coming(self) -> bool:
        is_unknown = len(self._workers.by_peer) < len(self._network.hosts.alive)
        return is_unknown or any(
            not p.ready and not p.why for p in self._workers.present().values()
        )

    def _speeds(self) -> dict[str, float]:
        """The speeds of the peers that could train in a round that started now."""
        return {
            peer: self._workers.speeds.get(peer, 0.0)
            for peer, worker in self._workers.present().items()
            if worker.ready and not self._is_verifying(peer)
        }

    def _ask(self, peer: str) -> None:
        network = self._network
        part, takes_part = None, False
        if self._open:
            part, takes_part = self._open.parts.get(peer), peer in self._open.peers
        over = takes_part and bool(self._updates)
        task = None
        if self._verifier is not None and (part is None or part.update or part.why):
            task = self._verifier.next_task(peer, network.now)
        request = pnode_pb2.RoundRequest(
            after_step=self._after
            if takes_part or not self._may_commit
            else network.committed_step,
            reports=(self._updates or self._made.values()) if takes_part else (),
            over=over,
            start_digest=self._start_digest if takes_part else b"",
            repeat=None if task is None else task.made.signed,
        )
        if takes_part:
            ahead = self._ledger.ahead(self._speeds()) if over else {}
            request.MergeFrom(self._ledger.request(self._assignments.get(peer), ahead.get(peer)))
        self._workers.poll(peer, request)

    def _take_progress(
        self,
        host: str,
        worker: Participant,
        request: pnode_pb2.RoundRequest,
        reply: pnode_pb2.RoundReply,
    ) -> None:
        """Handles a reply from a peer of the current round."""
        network = self._network
        if request.over and list(request.reports) == list(self._updates) and _has_outer_step(reply):
            worker.states = dict(reply.states)
            digest = rounds.digest_of(worker.states) if worker.states else b""
            told = OuterStepDone(host, digest, tuple(reply.missing), tuple(reply.invalid))
            self._feed_round(told)
        elif host not in self._assignments or not assignment_in(request):
            return
        elif reply.HasField("report") and host not in self._made:
            try:
                report = self._open_update(host, reply.report, self._start_digest, self._ledger)
            except RemoteError as error:  # it still votes on the outer step
                self._feed_round(Failed(host, str(error)))
                return
            self._made[host], count = reply.report, samples_of(report)
            seconds = self._workers.trained(host, count, reply.seconds, network.now - self._began)
            cost = StepCost.of(count, report.steps, seconds, reply.fixed_seconds)
            self._times.reported(count, seconds, network.now - self._began, cost)
            made = SignedUpdate(host, report.update.digest, report.fingerprint, reply.report)
            waits = self._verifier is not None and self._verifier.sample(
                made, self._after, seconds, self._workers.verifiers()
            )
            self._feed_round(Finished(host, count, waits, report.steps))
        elif host not in self._made:
            steps = min(reply.steps, self._ledger.plan.steps)
            passes = min(
                reply.micro_batches, self._ledger.micro_batches_max(self._assignments[host])
            )
            self._feed_round(InnerProgress(host, steps, passes, reply.step_share))

    # Verification

    def _is_verifying(self, peer: str) -> bool:
        """Whether a peer is assigned to recompute another's pseudo-gradient."""
        return self._verifier is not None and any(task.by == peer for task in self._verifier.tasks)

    def _still_polled(self) -> list[str]:
        """The peers to keep polling while no round is wanted.

        Those are the verifiers, and those that train ahead while the job is validated, whose leases
        would end.
        """
        network = self._network
        if not network.ready or self.commits.busy:
            return []
        tasks = [] if self._verifier is None else self._verifier.tasks
        busy = {task.by for task in tasks if network.now < task.until}
        if self._ahead_since < math.inf and network.job is not None and self._round is not None:
            busy.update(self._round.peers)
        here = busy & self._workers.by_peer.keys() & set(network.hosts.alive)
        return [peer for peer in sorted(here) if not self._workers.by_peer[peer].is_polled]

    def _recomputed(
        self, host: str, request: pnode_pb2.RoundRequest, reply: pnode_pb2.RoundReply
    ) -> None:
        assert self._verifier is not None
        task = next((c for c in self._verifier.tasks if c.made.signed == request.repeat), None)
        if task is None or task.by != host:
            return
        first = pnode_pb2.UpdateReport.FromString(request.repeat.payload)
        try:
            peer, report = rounds.open_update(
                reply.repeated, self._network.network_id, (first.start_digest,), task.made.peer
            )
        except RemoteError as error:
            self._network.hosts.exclude_temporarily(host, self._network.now)
            logger.info("peer %s sent an invalid recomputation: %s", short(host), error)
            return
        made = SignedUpdate(peer, report.update.digest, report.fingerprint, reply.repeated)
        if peer == host:
            self._apply_finding(self._verifier.recomputed(task, made, self._workers.verifiers()))

    def _apply_finding(self, found: Finding) -> None:
        """Acts on a verified pseudo-gradient, from this round or the previous one."""
        network = self._network
        network.emit("repeated", step=found.after, peer=found.peer, reason=found.why)
        left_out = {found.peer: found.why} | dict.fromkeys(found.faulty, "is faulty")
        for peer, why in left_out.items():
            is_relevant = found.after == self._after or peer in found.faulty
            if is_relevant and self._open and peer in self._open.parts:
                self._feed_round(Verified(peer, why))
        if self._open and self._verifier is not None:
            for peer, part in self._open.parts.items():
                if part.unsure and not self._verifier.awaits(peer, self._after):
                    self._feed_round(Verified(peer))
        for peer, reports in found.faulty.items():
            if peer not in network.hosts.quarantined:
                network.quarantine(log_pb2.Verdict(host=peer, step=found.after, reports=reports))

    def _feed_round(self, event: Event) -> None:
        assert self._round is not None
        now = self._network.now
        for effect in self._round.handle(event, now):
            match effect:
                case WrapUp(peers):
                    self._wrap_up(peers, self._after)
                case RequestOuterStep(peers):
                    if self._must_repeat(self._ledger, opened([self._made[p] for p in peers])):
                        self._missed += [peer for peer in self._assignments if peer not in peers]
                        self._round.phase = Phase.OVER
                        self._ended(self._round, self._after, INCOMPLETE)
                        return
                    self._conclude(peers)
                    for peer in self._round.peers:
                        if peer in self._workers.by_peer:
                            self._workers.by_peer[peer].at = now
                case Commit(holders):
                    self._commit(holders)
                case GiveUp(why):
                    self._ended(self._round, self._after, why)

    def _conclude(self, peers: tuple[str, ...]) -> None:
        """Fixes the reports that count, and with them the round's last step and the next round."""
        assert self._round is not None
        now, self._updates = self._network.now, tuple(self._made[peer] for peer in peers)
        self._concluded_at = now
        if self._ledger.wraps_up:
            self._ahead_since = now
            for peer, part in self._round.parts.items():
                if peer not in self._made and not part.steps:
                    self._workers.too_slow(peer, part.samples, now - self._began)
        self._new_step = self._ledger.conclude(opened(self._updates), self._speeds())

    def _commit(self, holders: tuple[str, ...]) -> None:
        network, done = self._network, self._round
        assert done is not None
        self._times.ended(network.now - self._concluded_at)
        self._ended(done, self._after)
        made = self._workers.by_peer[holders[0]].states
        assert made is not None
        states = with_holders(network, made, holders)
        self._commit_rounds(self._ledger, {self._new_step: self._updates}, states)


def _has_outer_step(reply: pnode_pb2.RoundReply) -> bool:
    return bool(reply.states or reply.missing)
