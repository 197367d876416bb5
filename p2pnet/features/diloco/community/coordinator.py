"""The orchestrator's side of rounds in a community. Sans-I/O.

    draw places ─► inner loops ─► hold the updates ─► draw verifiers ─► outer step ─► commit

A trusted node, the *aggregator*, holds the updates, compares them and applies the outer step; that
is this node, unless it cannot train the network. Volunteers talk only to trusted nodes, and nothing
that they store is needed later.
"""

from __future__ import annotations

import math
import random
import statistics

from p2pnet.base.keys import short
from p2pnet.errors import MalformedError, RemoteError
from p2pnet.features.diloco import outer_step, rounds
from p2pnet.features.diloco.assignments import assignment_in, samples_of
from p2pnet.features.diloco.community import places
from p2pnet.features.diloco.community.cases import Result
from p2pnet.features.diloco.community.polls import Polls
from p2pnet.features.diloco.community.review import Review, blind, result_of
from p2pnet.features.diloco.community.roster import NEWCOMER, STANDING, TRUSTED, Roster
from p2pnet.features.diloco.community.timed_round import WITHHELD, TimedRound
from p2pnet.features.diloco.participants import Participant
from p2pnet.features.diloco.planners import Plan, RoundPlanner, planner_for
from p2pnet.features.diloco.round_status import report_end, round_detail, round_status
from p2pnet.features.diloco.round_strategy import (
    EVERY_S,
    GATHER_S,
    IDLE_EVERY_S,
    RETRY_S,
    SILENT_S,
    RoundStrategy,
    opened,
)
from p2pnet.features.verification.verifier_shell import NodeVerifier
from p2pnet.graph.deadlines import slow_step_s
from p2pnet.hops.refusals import BAD_REQUEST, BUSY
from p2pnet.log.entries import FINGERPRINT_CHARS_MAX
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.training.commits import UPLOAD_BYTES_PER_S, trusted_holders
from p2pnet.orchestrator.training.feeder_state import refused
from p2pnet.orchestrator.training.verifier import Verifier
from p2pnet.records.sightings import CHALLENGE_BYTES
from p2pnet.v1 import common_pb2, orchestrator_pb2, pnode_pb2

SLACK_S = 20.0  # for a transfer, plus its bytes
# With more members than this, the polls of idle ones are batched, since each batch scans them all.
UNBATCHED_MAX, BATCH_EVERY_S = 64, 0.25
NO_VOLUNTEERS = (
    "only trusted nodes train it: volunteers would need its weights, and `export` is restricted"
)


class CommunityTraining(RoundStrategy):
    """Trains a community's network in rounds, with trusted nodes and verified volunteers."""

    def __init__(self, network: ControllerState, verifier: Verifier | None) -> None:
        super().__init__(network, verifier)
        assert isinstance(verifier, NodeVerifier)
        self._rng: random.Random = verifier.rng()
        self._roster = Roster(network, verifier.standings.table)
        self._polls = Polls(network, self._roster, self._rng.randbytes(CHALLENGE_BYTES))
        self._review = Review(network, verifier, self._roster, self._rng)
        self._aggregator = ""
        self._job = b""
        self._planner: RoundPlanner  # of the job; set before its first round
        self._last: TimedRound | None = None
        self._round: TimedRound | None = None  # while it is open
        self._plan: Plan = {}
        self._base = b""
        self._after = self._new_step = 0  # the steps before and after the round
        self._updates: dict[str, Result] = {}
        self._is_collecting = self._has_wrapped_up = False
        self._outer_until = math.inf
        self._abort_reason = ""  # why the last round failed
        self._gather_until: float | None = None
        self._waits_until = 0.0
        self._batch_at = -math.inf  # until then, idle members' polls and replies wait

    # Status

    def round_status(self) -> orchestrator_pb2.RoundStatus | None:
        """The current or last round; None if there was none."""
        last = self._last
        return None if last is None else round_status(last, self._plan, self._after, self._planner)

    def volunteers_status(self) -> orchestrator_pb2.VolunteersStatus:
        """How updates are verified, what that costs, and each peer's standing."""
        check, verifiers = self._review.terms
        self._roster.follow_members()
        return orchestrator_pb2.VolunteersStatus(
            check=check,
            verifiers=verifiers,
            peers=self._roster.rows(),
            trained_samples=self._review.trained_samples,
            verified_samples=self._review.verified_samples,
            note="" if self._roster.admits_volunteers else NO_VOLUNTEERS,
        )

    @property
    def detail(self) -> str:
        """A sentence about the round's progress, or why the job is blocked."""
        if not self._wanted:
            return super().detail
        if self._round is not None:
            return round_detail(self._round, self._planner)
        if self._abort_reason:
            return f"the last round had no result: {self._abort_reason}"
        if self._aggregator:
            return "the next round is starting"
        roster = self._roster
        why = next(
            (p.why for peer, p in roster.by_peer.items() if roster.decides(peer) and p.why), ""
        )
        return f"no trusted node is training it yet{why and ': '}{why}"

    # Time

    def begin_term(self) -> None:
        """See `TrainingStrategy`."""
        self._roster.restore_quarantines()
        super().begin_term()

    def deadline(self) -> float | None:
        """When `tick` must be called next, while the network is ready."""
        times = [math.inf if self.commits.retry_at is None else self.commits.retry_at]
        if self._is_running:
            times.append(self._batch_at if self._is_batching else self._polls.deadline())
            times += [self._network.now + IDLE_EVERY_S, self._review.verification.deadline()]
            if self._round is not None:
                times.append(self._round.deadline() if self._is_collecting else self._outer_until)
                if self._wraps_up:
                    times.append(self._round.wrap_up_at)
            elif self._wanted and self._aggregator:
                starts_at = max(self._gather_until or 0.0, self._waits_until)
                times.append(starts_at)
            if self._network.job is not None and self._network.job.signed.payload != self._job:
                times.append(self._network.now)
        return None if min(times) == math.inf else min(times)

    def tick(self) -> None:
        """Does what is due; the network is ready."""
        self.commits.tick()
        self._roster.log_lifts()
        if self._network.job is None and self._job and not self.commits.busy:
            self._wrap_up(() if self._round is None else self._round.working)
            self._job, self._round = b"", None
            self._review.verification.cases.clear()
        self._advance()

    @property
    def _is_running(self) -> bool:
        """Whether peers are polled. That goes on during validation, or their leases would end."""
        network = self._network
        return network.ready and network.job is not None and not self.commits.busy

    @property
    def _wraps_up(self) -> bool:
        """Whether stragglers are still to be told to end early."""
        return self._is_collecting and not self._has_wrapped_up and self._planner.patience == 0

    @property
    def _is_batching(self) -> bool:
        return self._network.now < self._batch_at

    def _advance(self) -> None:
        network = self._network
        if not self._is_running:
            return
        assert network.job is not None
        self._roster.follow_members()
        if network.job.signed.payload != self._job:
            self._job, self._round, self._last = network.job.signed.payload, None, None
            self._gather_until, self._abort_reason = None, ""
            self._planner = planner_for(network.graph, network.job, keeps_work=False)
            self._roster.job_begins()
            self._review.verification.cases.clear()
            self._polls.start_afresh(*self._roster.by_peer)
        if self._after != network.committed_step:
            self._round = None  # the network was rolled back
        self._choose_aggregator()
        if self._round is not None and self._is_collecting:
            self._collect(self._round)
        for ruling in self._review.advance():
            update = ruling.case.update
            if self._round is not None and self._updates.get(update.peer) is update:
                self._round.parts[update.peer].unsure = False
                if ruling.why:
                    self._round.leave_out(update.peer, ruling.why)
        if self._round is not None and not self._is_collecting and not self._review.blocks():
            self._conclude(self._round)
        if self._round is None and self._wanted:
            self._begin()
        self._polls.send(self._busy(), self._task)
        if len(self._roster.by_peer) > UNBATCHED_MAX:
            self._batch_at = network.now + BATCH_EVERY_S

    # A round

    def _choose_aggregator(self) -> None:
        """Keeps the aggregator while it holds updates, and otherwise prefers this node."""
        workers, me = self._roster.by_peer, self._network.key.peer_id
        ready = [p for p in (me, *self._roster.trusted) if p in workers and workers[p].ready]
        if self._aggregator not in ready and self._round is not None:
            self._give_up(self._round, f"its aggregator, {short(self._aggregator)}, has failed")
        if self._aggregator not in ready or not (self._round or self._review.verification.cases):
            self._aggregator = next(iter(ready), "")

    def _begin(self) -> None:
        """Starts a round once all candidates are ready, or `GATHER_S` has passed."""
        network, roster, now = self._network, self._roster, self._network.now
        if not self._aggregator or now < self._waits_until:
            return
        if self._gather_until is None:
            self._gather_until = now + GATHER_S
        if now < self._gather_until and any(map(self._is_coming, roster.by_peer)):
            return
        roster.round += 1
        self._after, self._plan = network.committed_step, self._planned()
        assert network.history.commit is not None
        self._base = rounds.base_in(network.history, network.history.commit)
        times = [
            each.samples_in(each.steps) / roster.speeds[peer]
            for peer, each in self._plan.items()
            if peer in roster.speeds
        ]
        size_bytes = sum(network.states[v].size_bytes for v in outer_step.trained(network.graph))
        self._round = self._last = TimedRound(
            {peer: each.samples for peer, each in self._plan.items()},
            roster.trusted,
            now,
            statistics.median_low(times or [0.0]),
            SLACK_S + size_bytes / UPLOAD_BYTES_PER_S,
            slow_step_s(network.graph) if network.graph.max_length else 0.0,
        )
        self._updates, self._outer_until = {}, math.inf
        self._is_collecting, self._has_wrapped_up = True, False
        steps = self._planner.steps
        network.emit("round_begun", step=self._after, steps=steps, hosts=sorted(self._plan))

    def _is_coming(self, peer: str) -> bool:
        worker = self._roster.by_peer[peer]
        is_admitted = self._roster.may_train(peer) or not self._roster.is_seen(peer)
        return is_admitted and not worker.ready and not worker.why

    def _planned(self) -> Plan:
        """Draws the round's places, and assigns each its samples."""
        roster, after = self._roster, self._network.committed_step
        kinds: dict[str, list[str]] = {TRUSTED: [], STANDING: [], NEWCOMER: []}
        for peer in roster.ready():
            is_free = not roster.rests(peer) and not self._review.verification.is_busy(peer)
            if is_free or peer in roster.trusted:
                kinds[roster.standing(peer)].append(peer)
        drawn = places.draw_places(
            kinds[TRUSTED], kinds[STANDING], kinds[NEWCOMER], self._planner.places, self._rng
        )
        speeds = {peer: roster.speeds.get(peer, 0.0) for peer in drawn}
        plan = self._planner.begin(after, places.capped(speeds, kinds[NEWCOMER]))
        if not any(peer in roster.trusted for peer in plan):  # the job's last few samples
            plan = self._planner.begin(after, {drawn[0]: 1.0})
        self._planner.note = self._planner.note_for(sum(map(len, kinds.values())))
        return plan

    def _collect(self, current: TimedRound) -> None:
        """Applies the round's clock, and starts the verification once all updates are held."""
        roster, now = self._roster, self._network.now
        for peer in (*current.working, *current.unsure):
            if peer not in roster.by_peer:
                current.leave_out(peer, "has left or failed")
        for peer in current.tick(now):
            roster.missed(roster.groups.get(peer, ""))
            if not (part := current.parts[peer]).update:
                done = self._plan[peer].samples_in(max(1, part.steps))
                roster.too_slow(peer, done, now - current.began)
        if self._wraps_up and now >= current.wrap_up_at:
            self._has_wrapped_up = True
            self._wrap_up(current.working)
        if not current.working and not current.unsure:
            self._is_collecting = False
            held = [each for peer, each in self._updates.items() if not current.parts[peer].why]
            self._review.begin(held, current.replay_s, is_last=self._planner.is_last)
            for case in self._review.verification.cases:
                if case.blocks and case.update in held:
                    current.parts[case.update.peer].unsure = True

    def _conclude(self, current: TimedRound) -> None:
        """Fixes the updates that count, again if one is found to be wrong before the commit."""
        now = self._network.now
        for peer, update in self._updates.items():
            if self._review.is_penalized(update):
                current.leave_out(peer, "has lost its standing")
        counted = tuple(peer for peer in sorted(self._updates) if not current.parts[peer].why)
        if not counted:
            self._give_up(current, next(part.why for part in current.parts.values() if part.why))
        elif counted != current.counted:
            current.counted, self._outer_until = counted, now + rounds.STALL_S + current.slack_s
            self._new_step = self._planner.conclude(opened(self._units(current)), {})
        elif now >= self._outer_until:
            self._give_up(current, "its outer step was not stored on another trusted node in time")

    def _units(self, current: TimedRound) -> list[common_pb2.Signed]:
        return [self._updates[peer].signed for peer in current.counted]

    def _commit(self, current: TimedRound, reply: pnode_pb2.RoundReply) -> None:
        if reply.missing or reply.invalid:
            self._give_up(current, "the aggregator has lost an update")
            return
        self._end(current, "")
        updates = [self._updates[peer] for peer in current.counted]
        for update in updates:
            self._roster.delivered(update.group)
        states = {**self._network.states, **reply.states}
        credits = self._review.contributions(updates)
        self._commit_round(self._new_step, states, self._units(current), credits)

    def _give_up(self, current: TimedRound, why: str) -> None:
        self._end(current, why)
        self._waits_until = self._network.now + RETRY_S

    def _end(self, current: TimedRound, why: str) -> None:
        self._round, self._abort_reason = None, why
        report_end(self._network, current, self._after, why)
        for peer in current.parts.keys() & self._roster.by_peer.keys():
            left_out = current.parts[peer].why
            self._roster.rejected[peer] = left_out and f"its last update did not count: {left_out}"

    # Polls

    def _busy(self) -> set[str]:
        """The peers that have something to do."""
        busy = {peer for case in self._review.verification.cases for peer in case.awaited}
        if self._round is not None:
            busy.update(self._round.working)
        if self._inspections() or (self._round is not None and self._round.counted):
            busy.add(self._aggregator)
        return busy

    def _task(self, peer: str) -> pnode_pb2.RoundRequest:
        """What a busy peer should do now."""
        network, current, request = self._network, self._round, pnode_pb2.RoundRequest()
        if (case := self._review.verification.task_for(peer, network.now)) is not None:
            request.replay.CopyFrom(blind(case.update))
        if peer == self._aggregator:
            request.inspect.extend(self._inspections())
        if current is not None:
            request.base = self._base
            own = self._plan[peer] if peer in current.working else None
            request.MergeFrom(self._planner.request(own, None))
            if peer == self._aggregator and current.counted:
                request.over = True
                request.units.extend(self._units(current))
                request.copy_to.extend(trusted_holders(network, peer))
        return request

    def _inspections(self) -> list[pnode_pb2.Inspection]:
        current = self._round if self._is_collecting else None
        unheld = () if current is None else current.unsure
        holds = [pnode_pb2.Inspection(unit=self._updates[peer].signed) for peer in unheld]
        return holds + self._review.inspections()

    def _polled(self, event: m.HostReplied | m.HostFailed, request: pnode_pb2.RoundRequest) -> None:
        peer, now = event.call.host, self._network.now
        if (worker := self._roster.by_peer.get(peer)) is None:
            return
        worker.is_polled = False
        can_wait = self._is_batching and peer not in (*self._roster.trusted, *self._busy())
        if isinstance(event, m.HostReplied):
            try:
                self._take_reply(peer, worker, request, event.reply)
            except RemoteError as error:
                self._refused(peer, 0, str(error))
        elif event.code in (0, BUSY) and now < worker.heard_at + SILENT_S:
            worker.at = now + EVERY_S
            if event.code == BUSY:  # it does not know that commit
                self._polls.start_afresh(peer)
        else:
            self._refused(peer, event.code, event.reason)
        if not can_wait:
            self._advance()

    def _refused(self, peer: str, code: int, reason: str) -> None:
        roster = self._roster
        if peer in self._busy():
            roster.missed(roster.groups.get(peer, ""))
        roster.refused(peer, code, reason, self._network.committed_step)
        self._polls.start_afresh(peer)
        if self._round is not None and peer in self._round.working:
            self._round.leave_out(peer, roster.by_peer[peer].why)
        if error := roster.final_error():
            self._network.send_to_feeder(refused(BAD_REQUEST, error))

    def _take_reply(
        self,
        peer: str,
        worker: Participant,
        request: pnode_pb2.RoundRequest,
        reply: pnode_pb2.RoundReply,
    ) -> None:
        """Raises MalformedError or ForgedError if the reply is invalid."""
        roster, current, now = self._roster, self._round, self._network.now
        worker.heard_at, worker.why, worker.invited, worker.code = now, "", True, 0
        if request.challenge:
            self._polls.sighted(peer, reply.sighting)
            return
        if not roster.is_seen(peer):  # it has left and returned since it was asked
            return
        worker.ready |= reply.ready
        worker.kind = reply.fingerprint[:FINGERPRINT_CHARS_MAX]
        if request.HasField("replay") and (reply.HasField("repeated") or reply.replay_failed):
            self._review.replayed(peer, request.replay, reply)
        if peer == self._aggregator:
            self._inspected(request, reply)
        if current is not None and (request.after_step, request.base) == (self._after, self._base):
            if request.over and list(request.units) == self._units(current):
                if (reply.states or reply.missing) and self._is_running:
                    self._commit(current, reply)
            elif peer in current.working and assignment_in(request) == self._plan[peer]:
                self._take_progress(peer, current, reply)
        if worker.ready and peer not in self._busy():
            self._polls.rest(peer)

    def _inspected(self, request: pnode_pb2.RoundRequest, reply: pnode_pb2.RoundReply) -> None:
        current = self._round if self._is_collecting else None
        for found in reply.inspected:
            if found.index >= len(request.inspect):
                raise MalformedError("it reports an inspection that nobody asked for")
            asked = request.inspect[found.index]
            if asked.HasField("reference"):
                self._review.inspected(asked, found)
                continue
            for peer in () if current is None else current.unsure:
                if current is not None and self._updates[peer].signed == asked.unit:
                    current.parts[peer].unsure = False
                    if not found.held:
                        current.leave_out(peer, WITHHELD)
                        self._roster.missed(self._updates[peer].group)

    def _take_progress(self, peer: str, current: TimedRound, reply: pnode_pb2.RoundReply) -> None:
        network, assigned, now = self._network, self._plan[peer], self._network.now
        if not reply.HasField("unit"):
            passes = min(reply.micro_batches, assigned.samples_in(assigned.steps))
            current.parts[peer].advance(min(reply.steps, assigned.steps), passes, now)
            if self._has_wrapped_up:  # it may not have begun when it was told
                self._wrap_up((peer,))
            return
        signer, unit = rounds.open_unit(reply.unit, network.network_id, (self._base,))
        if signer != peer or not self._planner.accepts(assigned, unit):
            raise MalformedError("sent an update for the wrong share")
        self._updates[peer] = result_of(reply.unit, unit, peer, self._roster.groups.get(peer, ""))
        took_s = now - current.began  # what it says about its speed is ignored
        self._roster.trained(peer, samples_of(unit), took_s, took_s)
        current.finished(peer, samples_of(unit), unit.steps, now)
