"""Runs a job's rounds in a community. Sans-I/O.

    plan ─► inner loops ─► fetch the updates ─┬─► replays by verifiers ───────────┬─► commit
                                              └─► outer step ─► provisional result ┘
                                                                     └─► the next round

Members only answer polls. After a reply or a deadline, `CommunityTraining._advance` moves each
round on, and polls the members whose work has changed.
"""

from __future__ import annotations

import math
from copy import copy
from dataclasses import replace
from functools import partial

from p2pnet.base.keys import short
from p2pnet.graph.round_needs import UNCOMMITTED_MAX
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.refusals import BAD_REQUEST, BUSY, clip
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.records.observed_addresses import CHALLENGE_BYTES
from p2pnet.rounds import rounds
from p2pnet.rounds.algorithm.assignments import assignment_in, samples_of
from p2pnet.rounds.community.orchestrator.activities import activities_of
from p2pnet.rounds.community.orchestrator.aggregation import Aggregation
from p2pnet.rounds.community.orchestrator.notices import Notices
from p2pnet.rounds.community.orchestrator.pending_round import PendingRound, Phase
from p2pnet.rounds.community.orchestrator.polls import Polls
from p2pnet.rounds.community.orchestrator.requests import Requests, has_work
from p2pnet.rounds.community.orchestrator.roster import Roster
from p2pnet.rounds.community.orchestrator.round_chain import RoundChain
from p2pnet.rounds.community.orchestrator.scheduler import GROWTH_MIN, Scheduler
from p2pnet.rounds.community.orchestrator.transfer_slack import TransferSlack
from p2pnet.rounds.community.orchestrator.trials import Trials
from p2pnet.rounds.community.orchestrator.trust import TrustRecords
from p2pnet.rounds.community.orchestrator.verification import CommunityVerification
from p2pnet.rounds.orchestrator.participants import Participant
from p2pnet.rounds.orchestrator.round_status import lost_work, round_detail, round_status
from p2pnet.rounds.orchestrator.round_strategy import GATHER_S, RoundStrategy
from p2pnet.rounds.planning.round_plan import Wait
from p2pnet.rounds.planning.step_cost import StepCost
from p2pnet.rounds.timings import IDLE_POLL_S, POLL_WAIT_S
from p2pnet.v1 import orchestrator_pb2
from p2pnet.v1.pnode_pb2 import RoundReply, RoundRequest, RoundStart

# `_advance` scans all members. With more than `UNBATCHED_MAX` of them, replies that have no result
# therefore share one call of it.
UNBATCHED_MAX = 12
BATCH_EVERY_S = 0.25
SCANNED_PER_S = 500
WITHOUT_RESERVE_MAX = 64  # with more members, the idle ones are polled less often
# For this long after a job could begin, its rounds are short while many members are getting ready.
EXPECTED_S = 60.0
LATEST_WEIGHTS_S = 1.0  # how long a job waits for machines that lack only the last job's result
ARRIVALS_S = 5.0  # after a round is given up for new machines, since more tend to follow
OUTGROWN = "more machines have become ready, and will finish it sooner"


class CommunityTraining(RoundStrategy):
    """Trains a community's network in rounds, with trusted nodes and verified volunteers."""

    _keeps_work = False

    def __init__(self, network: ControllerState, records: TrustRecords) -> None:
        super().__init__(network, records)
        self._rng = records.rng()
        self._workers = self._roster = roster = Roster(network, records)
        self._trust = roster.trust
        self._verification = CommunityVerification(network, roster, self._rng)
        self._scheduler = Scheduler(network, roster, self._verification, self._rng)
        self._notices = Notices(network.graph, roster, self._scheduler.why_idle)
        challenge = self._rng.randbytes(CHALLENGE_BYTES)
        self._polls = Polls(network, roster, challenge, self._notices.notice_for)
        self._slack = TransferSlack(network)
        self._start_chain()
        self._seen_slot = 0  # the log's length at the last `_advance`
        self._could_commit = False  # the value of `_may_commit` at that time
        self._ran_at = network.now  # when this node last handled an event of the job
        self._batch_at = -math.inf  # until then, replies without a result wait
        self._has_waiting_replies = False
        self._arrivals_until = 0.0

    def _start_chain(self) -> None:
        """Creates the parts that last for one job."""
        self._chain = RoundChain()
        self._aggregation = Aggregation(
            self._network,
            self._roster,
            self._verification,
            self._chain,
            self._times,
            self._commit,
            self._report,
            self._must_repeat,
        )
        self._wait: Wait | None = None  # why the planner has not begun the next round
        self._trials = Trials(self._network, self._roster, self._verification.queue, self._rng)
        self._requests = Requests(
            self._network,
            self._roster,
            self._verification,
            self._rng,
            self._chain,
            self._scheduler,
            self._trials,
        )

    def check(self) -> None:
        super().check()
        assert not self._chain.aggregator or self._chain.aggregator in self._trust.aggregators
        self._chain.check()
        self._roster.check()
        self._verification.check()
        self._scheduler.check()
        self._trials.check()
        self._polls.check()

    # Status

    def round_status(self) -> orchestrator_pb2.RoundStatus | None:
        last = self._chain.last_begun
        if last is None:
            return None
        left_out = sum(bool(each.why) for each in self._roster.by_peer.values())
        status = round_status(last.trainers, last.ledger.plan, left_out)
        earlier = (lost_work(each.trainers) for each in self._chain.rounds)
        status.lost_work = next(filter(None, (status.lost_work, *earlier)), self._abort_reason)
        return status

    def machines(self, now: float) -> list[orchestrator_pb2.TimeSpan]:
        """See `TrainingStrategy`. A member that is left out gets its own reason."""
        rows = super().machines(now)
        for row in rows:
            if row.activity == "waiting" and row.peer_id in self._roster.by_peer:
                row.why = self._notices.why_left_out(row.peer_id) or row.why
        return rows

    def volunteers_status(self) -> orchestrator_pb2.VolunteersStatus:
        """How updates are verified, what that costs, and each peer's status."""
        self._roster.follow_members(self._requests.working())
        return orchestrator_pb2.VolunteersStatus(
            check=self._trust.check_mode,
            verifiers=self._trust.verifiers_per_update,
            peers=self._notices.rows(),
            trained_samples=self._verification.trained_samples,
            verified_samples=self._verification.verified_samples,
            note=self._notices.note(self._network.history),
        )

    @property
    def detail(self) -> str:
        """A sentence about the round's progress, or why the job is blocked."""
        if not self._may_commit:
            return super().detail
        if (waits_for := self._aggregation.waits_for) and self._chain.aggregator:
            node = short(self._chain.aggregator)
            return f"the trusted node {node} keeps trying to store a round: {waits_for}"
        is_full, first = len(self._chain.rounds) >= UNCOMMITTED_MAX, self._chain.first_provisional
        if is_full and first is not None and (behind := self._requests.repeating(first)):
            return f"the trusted node {short(behind[0])} is still fetching and storing a round"
        if self._chain.rounds:
            newest = self._chain.rounds[-1]
            is_verifying = newest.has_unverified_updates
            return round_detail(newest.trainers, newest.ledger.plan, is_verifying=is_verifying)
        if self._abort_reason:
            return f"the last round had no result: {self._abort_reason}"
        if not self._chain.aggregator:
            for peer, worker in self._roster.by_peer.items():
                if peer in self._trust.aggregators and worker.why:
                    return f"no trusted node can train it: {worker.why}"
            return "the trusted nodes are loading the model and the data"
        if self._wait is not None:
            return f"the next round waits for {self._wait.reason.value}"
        if self._should_wait_for_peers():
            return "the machines are loading the model and the data"
        return "the next round is starting"

    # Time

    def begin_term(self) -> None:
        self._verification.penalties.restore_quarantines()
        super().begin_term()

    def deadline(self) -> float | None:
        network, now = self._network, self._network.now
        if not self._has_active_job:
            return self.commits.retry_at
        polls_at = now if self._has_waiting_replies else self._polls.deadline()
        waits_end = self._gather_until or 0.0, self._waits_until, self._arrivals_until
        times = [
            self._ran_at + IDLE_POLL_S,
            max(polls_at, self._batch_at),
            self._verification.queue.deadline(),
            self._trials.deadline(),
            *(each.deadline() for each in self._chain.rounds),
            *(at for at in (*waits_end, self._latest_weights_due) if at > now),
        ]
        if self.commits.retry_at is not None:
            times.append(self.commits.retry_at)
        if self._seen_slot != network.history.next_slot or self._could_commit != self._may_commit:
            times.append(now)
        return min(times)

    def tick(self) -> None:
        self._allow_for_stalls()
        self.commits.tick()
        self._verification.penalties.log_lifts()
        if not self._has_active_job and self._job and not self.commits.busy:
            self._end_job()
        self._advance()

    def _allow_for_stalls(self) -> None:
        """Extends the members' deadlines by the time for which this node was suspended."""
        now, roster = self._network.now, self._roster
        # During a job this runs at least every `IDLE_POLL_S`, so a longer gap was a stall.
        stalled_s = now - self._ran_at - IDLE_POLL_S
        self._ran_at = now
        if self._job and stalled_s > POLL_WAIT_S:
            roster.excuse_all()
            roster.postpone(stalled_s)
            self._trials.postpone(stalled_s)
            self._verification.queue.postpone(stalled_s)
            for each in self._chain.rounds:
                each.postpone(stalled_s)

    def _end_job(self) -> None:
        """Drops the work of a job that has ended."""
        if self._chain.rounds:
            self._stop_peers(self._chain.rounds[-1].after)
        self._job = b""
        self._chain.rounds.clear()
        self._verification.queue.clear()

    def _forget_rounds(self) -> None:
        self._start_chain()
        self._chain.ledger = self._new_ledger()
        self._verification.job_begins()
        self._polls.start_afresh(*self._roster.by_peer)

    def _advance(self) -> None:
        """Moves every pending round on, begins new work, and polls the members about it."""
        network = self._network
        self._has_waiting_replies = False
        if not network.ready or not self._has_active_job:
            return

        # 1. Follow what has changed outside: the job, the members and the log.
        self._follow_job()
        chain, requests = self._chain, self._requests
        self._roster.follow_members(requests.working())
        if self._seen_slot != network.history.next_slot or not chain.committed.digest:
            self._follow_commits()
        if chain.committing is not None and not self.commits.busy:
            self._aggregation.discard(chain.rounds)  # a new term has dropped that commit
        self._aggregation.choose_aggregator()
        if chain.deferred and chain.lacks_start:  # their result is lost, or has outdated terms
            chain.deferred.clear()
            chain.ledger = self._new_ledger()

        # 2. Collect the updates of the newest round, and then draw their verifiers.
        self._make_room_for_arrivals()
        for each in chain.rounds:
            if each.phase is Phase.COLLECTING:
                stragglers = each.collect()
                self._wrap_up(stragglers, each.after)

        # 3. Apply the rulings.
        for ruling in self._verification.advance():
            self._scheduler.offer(ruling.task.update.peer)  # it may have just gained standing
            for each in chain.rounds:
                each.ruled(ruling)

        # 4. Request or repeat outer steps. Doing so for one round may discard the later ones.
        for each in list(chain.rounds):
            if each in chain.rounds and each.phase not in (Phase.COLLECTING, Phase.COMMITTING):
                self._aggregation.choose_updates(each, overlaps=self._scheduler.overlaps)
        self._defer_commits()

        # 5. Begin new work.
        self._advance_trials()
        self._begin_round()

        # 6. Tell the members. They are polled even during a validation, or their leases would end.
        work_of = partial(requests.work_of, may_commit=self._may_commit)
        self._polls.send(requests.involved(), work_of, requests.add_starts)
        verifiers, in_trial = self._verification.queue.busy_peers(), self._trials.running
        activities = activities_of(self._roster, chain, self._wait, verifiers, in_trial)
        self._timeline.update(activities, network.now)

        self._seen_slot = network.history.next_slot
        self._could_commit = self._may_commit
        members = len(self._roster.by_peer)
        if members > UNBATCHED_MAX:
            self._batch_at = network.now + max(BATCH_EVERY_S, members / SCANNED_PER_S)

    def _follow_commits(self) -> None:
        """Drops the round that has been committed, and those that no longer follow the log."""
        chain, history = self._chain, self._network.history
        if history.commit is None:
            return
        before = chain.committed
        step, digest = history.commit.step, rounds.start_digest_in(history, history.commit)
        chain.committed = RoundStart(step=step, digest=digest)
        if digest == before.digest:
            return
        committing = chain.committing
        if committing is not None and committing.new_step == step:
            chain.remove_committed()
            if committing.result_digest == digest:
                return
        # The network was rolled back, or the job's terms have changed.
        self._aggregation.discard(chain.rounds)
        chain.continue_from(None)
        if before.step != step:
            chain.ledger = self._new_ledger()

    # The beginning of a round

    def _begin_round(self) -> None:
        network, chain, roster = self._network, self._chain, self._roster
        assert network.job is not None
        self._wait = None
        start = chain.next_start(network.job, may_commit=self._may_commit)
        if start is None or not chain.aggregator:
            return
        if not self._may_begin(self._should_wait_for_peers):
            return
        if network.now < self._arrivals_until and any(map(self._is_coming, roster.by_peer)):
            return
        links = [network.hosts.members.get(chain.aggregator)]
        job = chain.ledger.view(int(start.step), self._times.conditions(links, has_aggregator=True))
        if network.now < (self._gather_until or 0.0) + EXPECTED_S:
            coming, members = sum(map(self._is_coming, roster.by_peer)), len(roster.by_peer)
            job = replace(job, expects_peers=members >= GROWTH_MIN * (members - coming))
        roster.round += 1  # backoffs are counted in rounds
        plan = self._scheduler.plan(job, chain, is_for_trusted=self._ends_alone)
        if isinstance(plan, Wait):
            roster.round -= 1
            self._wait = plan
            return
        # The last round keeps its own ledger, in case this one is discarded.
        ledger = copy(chain.ledger)
        ledger.begin(plan)
        begun = PendingRound(network, roster, self._verification, start, ledger, self._slack_s)
        chain.append(begun, self._requests.weights_in_use())
        self._verification.queue.allow_trials(begun.usual_load)
        self._begun(plan)

    def _make_room_for_arrivals(self) -> None:
        """Cuts a round short if many machines have become ready, and would wait for its end."""
        current = self._chain.rounds[-1] if self._chain.rounds else None
        if current is None or not current.trainers.working:
            return
        plan = current.ledger.plan
        if not (plan.is_gradient or self._network.graph.plans_steps):
            return
        speedup = self._scheduler.speedup_by_arrivals(plan, self._chain)
        if not plan.is_gradient and speedup >= GROWTH_MIN:
            self._wrap_up(current.wrap_up(), current.after)
        elif plan.is_gradient and speedup * (1 - current.done_share) >= GROWTH_MIN:
            self._aggregation.discard([current], OUTGROWN)  # a gradient cannot end early
            self._arrivals_until = self._network.now + ARRIVALS_S

    def _advance_trials(self) -> None:
        chain = self._chain
        takes_s = mode_of(self._network.graph).slow_step_s()
        if chain.last_begun is not None:
            takes_s = min(takes_s, chain.last_begun.clock.replay_s)
        self._trials.advance(chain.newest, takes_s + self._slack_s, chain.ledger)

    @property
    def _slack_s(self) -> float:
        return self._slack.seconds(self._chain.aggregator, self._scheduler.prefetching)

    def _should_wait_for_peers(self) -> bool:
        """Whether the job's first round should wait for peers that are still getting ready.

        Invited machines do not wait for the trials of strangers. Those of an earlier job are
        awaited only briefly: they lack only the latest weights, and join once they have them.
        """
        if self._chain.last_begun is not None:
            return False
        roster, peers = self._roster, list(self._roster.by_peer)
        if any(map(self._trust.is_admitted_by_seat, peers)):
            peers = [peer for peer in peers if not self._trust.is_stranger(peer)]
        if self._network.now >= self._latest_weights_due:
            peers = [
                each for each in peers if not roster.is_ready(each) or each not in roster.speeds
            ]
        return any(map(self._is_coming, peers))

    @property
    def _latest_weights_due(self) -> float:
        return (self._gather_until or 0.0) - GATHER_S + LATEST_WEIGHTS_S

    def _is_coming(self, peer: str) -> bool:
        """Whether a peer cannot train yet, but probably soon."""
        worker = self._roster.by_peer[peer]
        if worker.why or self._trust.is_barred(peer):
            return False
        has_weights = bool(self._roster.weights_held.get(peer))
        is_fetching = peer in self._scheduler.prefetching and not has_weights
        return not worker.ready or is_fetching or self._trials.is_pending(peer)

    # The end of a round

    def _defer_commits(self) -> None:
        """Makes the verified rounds final that can wait for a later round's commit."""
        chain, now = self._chain, self._network.now
        while self._may_commit and chain.may_defer(self._feeder.last_step or 0, now):
            if self._requests.repeating(chain.rounds[0]):
                return
            self._report(chain.rounds[0])
            chain.defer_first()

    def _commit(self, current: PendingRound, reply: RoundReply) -> None:
        """Appends the commit of a verified round, whose states the aggregator has stored."""
        self._report(current)
        current.begin_commit()
        final = [*self._chain.deferred, current]
        updates = [update for each in final for update in each.counted_updates]
        self._commit_rounds(
            current.ledger,
            {each.new_step: each.reports for each in final},
            {**self._network.states, **reply.states},
            self._verification.take_credits(updates),
            [author for each in final for author in each.unverified_authors],
        )

    def _report(self, current: PendingRound, why: str = "") -> None:
        self._ended(current.trainers, current.after, why)
        self._scheduler.round_ended(has_rejection=current.has_rejection)
        self._slack.round_ended(was_too_short=current.needed_more_slack)
        current.note_rejections()

    # Replies

    def _polled(self, event: m.HostReplied | m.HostFailed, request: RoundRequest) -> None:
        self._allow_for_stalls()
        is_unanswered = isinstance(event, m.HostFailed) and not event.code
        if is_unanswered and event.call.host == self._chain.aggregator:
            self._roster.excuse_all()
        super()._polled(event, request)

    def _silence_max_s(self, peer: str) -> float:
        """See `RoundStrategy`. Giving up on the aggregator would lose all pending rounds.

        If it has died, the failure detector removes it from the roster long before that time.
        """
        if peer == self._chain.aggregator and self._chain.rounds:
            return rounds.ROUND_STALL_S
        return super()._silence_max_s(peer)

    def _after_poll(self, peer: str, event: m.HostReplied | m.HostFailed) -> None:
        if isinstance(event, m.HostReplied):
            has_news = event.reply.HasField("report") or event.reply.HasField("repeated")
        else:
            has_news = True
            if event.code == BUSY:  # it does not know the commit that it was told to keep
                self._polls.start_afresh(peer)
        is_urgent = peer in self._trust.aggregators or (has_news and has_work(event.call.request))
        if is_urgent or self._polls.was_woken(peer) or self._network.now >= self._batch_at:
            self._advance()
        else:
            self._has_waiting_replies = True

    def _refused(self, peer: str, request: RoundRequest, code: int, reason: str) -> None:
        pending = self._chain.rounds
        trains_provisionally = len(pending) > 1 and peer in pending[-1].trainers.working
        if code == BAD_REQUEST and trains_provisionally:
            pending[-1].failed_on_provisional_weights(peer, clip(reason))
        else:
            super()._refused(peer, request, code, reason)

    def _drop(self, peer: str, request: RoundRequest, why: str) -> None:
        """See `RoundStrategy`. The peer is no longer ready, so the queue reassigns its replays."""
        if peer in self._requests.working():
            self._roster.interrupted(self._trust.group_of(peer))
        self._roster.weights_held.pop(peer, None)
        self._polls.start_afresh(peer)
        self._trials.cancel(peer)
        for each in self._chain.rounds:
            each.dropped_out(peer, why)

    def _take_reply(
        self, peer: str, worker: Participant, request: RoundRequest, reply: RoundReply
    ) -> None:
        if request.challenge:
            self._polls.address_observed(peer, reply.observed_address)
            return
        if not self._trust.is_identified(peer):
            return  # it has left and returned since it was asked
        if request.job != rounds.job_digest(rounds.job_statements(self._network.history)):
            return  # it was asked about an earlier job
        if reply.ready:
            worker.ready = True
            self._roster.declares(peer, reply.software)
        worker.is_preempted = reply.preempted
        self._roster.weights_held[peer] = reply.loaded_start[: rounds.DIGEST_BYTES]

        if request.HasField("replay"):
            self._verification.replayed(peer, request, reply)
        if peer == self._chain.aggregator:
            self._aggregation.take_reply(request, reply, may_commit=self._may_commit)
        elif request.commit and reply.states:
            for each in self._chain.rounds:
                if each.result_digest == request.commit:
                    each.outer_step_repeated(peer)
        if reply.HasField("report") and self._trials.is_asked_by(peer, request):
            self._trials.reported(peer, reply.report)
        for each in self._chain.rounds:
            if peer in each.trainers.working:
                self._take_progress(peer, each, request, reply)

        self._scheduler.offer(peer)
        self._trials.offer(peer)
        is_fetching = bool(request.starts) and request.start_digest not in (b"", reply.loaded_start)
        if worker.ready and not is_fetching and not has_work(request):
            self._polls.slow_down(peer, is_reserve=len(self._roster.by_peer) > WITHOUT_RESERVE_MAX)

    def _take_progress(
        self, peer: str, current: PendingRound, request: RoundRequest, reply: RoundReply
    ) -> None:
        assigned = current.assignments[peer]
        if request.start_digest != current.start.digest or assignment_in(request) != assigned:
            return  # that poll was about other work
        if reply.HasField("report"):
            report = self._open_update(peer, reply.report, current.start.digest, current.ledger)
            took_s = current.reported(peer, reply.report, report)
            self._timeline.trained_for(peer, reply.seconds, self._network.now)
            load = samples_of(report) * assigned.length
            cost = StepCost.of(load, report.steps, min(reply.seconds, took_s), reply.fixed_seconds)
            speed = self._times.reported(load, reply.seconds, took_s, cost)
            self._roster.claimed_speeds[peer], self._roster.step_costs[peer] = speed, cost
            return
        current.progressed(peer, reply)
        if current.has_wrapped_up:  # it may not have begun when it was first told
            self._wrap_up((peer,), current.after)
