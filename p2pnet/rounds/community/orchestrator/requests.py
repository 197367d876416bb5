"""What the orchestrator asks of each member in a community's rounds. Sans-I/O."""

from __future__ import annotations

import random
from dataclasses import dataclass

from p2pnet.hops.refusals import NO_MEMORY
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.training.commits import trusted_holders
from p2pnet.rounds.algorithm.assignments import assignment_in
from p2pnet.rounds.community.orchestrator.pending_round import PendingRound, Phase
from p2pnet.rounds.community.orchestrator.roster import Roster
from p2pnet.rounds.community.orchestrator.round_chain import RoundChain
from p2pnet.rounds.community.orchestrator.scheduler import Scheduler
from p2pnet.rounds.community.orchestrator.trials import Trials
from p2pnet.rounds.community.orchestrator.verification import CommunityVerification
from p2pnet.v1.pnode_pb2 import Inspection, RoundRequest

SOURCES_MAX = 6  # volunteers that are named as holders of weights


@dataclass(slots=True)
class Requests:
    """Derives the members' work from the rounds, replays and trials of one job."""

    _network: ControllerState
    _roster: Roster
    _verification: CommunityVerification
    _rng: random.Random
    _chain: RoundChain
    _scheduler: Scheduler
    _trials: Trials

    def working(self) -> set[str]:
        """The peers that train or replay."""
        trainers = (each.trainers.working for each in self._chain.rounds)
        return self._verification.queue.busy_peers().union(self._trials.running, *trainers)

    def involved(self) -> set[str]:
        """The peers that have work, or weights and updates to keep."""
        return self.working().union(
            self._scheduler.prefetching,
            self._roster.trust.aggregators,
            self._verification.queue.result_holders(),
            *(each.trainers.unfetched for each in self._chain.rounds),
        )

    def work_of(self, peer: str, *, may_commit: bool) -> RoundRequest:
        """The request with a peer's current work. The deadline of new work runs from this call."""
        chain = self._chain
        request = RoundRequest(after_step=(chain.newest or chain.committed).step)
        if chain.newest is not None and peer in self._scheduler.prefetching:
            request.start_digest = chain.newest.digest
        is_trainer = bool(chain.rounds) and peer in chain.rounds[-1].trainers.working
        is_replaying = self._verification.ask(peer, request, is_trainer=is_trainer)
        if peer in self._trials.running:
            self._trials.ask(peer, request)
        elif is_trainer:
            self._ask_trainer(peer, request, is_replaying=is_replaying)
        if peer == chain.aggregator:
            self._ask_aggregator(request, may_commit=may_commit)
        elif (uncommitted := chain.first_provisional) and peer in self.repeating(uncommitted):
            request.commit = uncommitted.result_digest
        return request

    def _ask_trainer(self, peer: str, request: RoundRequest, *, is_replaying: bool) -> None:
        """Adds a peer's part in the newest round to a request."""
        current = self._chain.rounds[-1]
        if not is_replaying:  # replays come first, since a commit is waiting for them
            current.ask(peer)
        if current.was_asked(peer):
            request.start_digest = current.start.digest
            request.MergeFrom(current.ledger.request(current.assignments[peer], None))

    def _ask_aggregator(self, request: RoundRequest, *, may_commit: bool) -> None:
        chain = self._chain
        request.inspect.extend(self._inspections())
        if chain.lacks_start:
            request.publish = bool(chain.committed.digest)
            request.start_digest = chain.committed.digest
            request.upcoming.extend(chain.ledger.upcoming)
        for each in chain.rounds:
            if each.phase is Phase.OUTER_STEP:
                request.MergeFrom(each.ledger.request(None, None))
                request.over = True
                request.reports.extend(each.reports)
                request.upcoming.extend(each.ledger.upcoming)
            elif may_commit and chain.awaits_copies(each) and not self.repeating(each):
                request.commit = each.result_digest
                request.held_by.extend(peer for peer in self._holders if peer in each.held_by)
        if request.held_by:
            # A node that is only interrupted will catch up by itself, with far less traffic.
            lacking = (peer for peer in self._holders if peer not in request.held_by)
            request.copy_to.extend(filter(self._only_stores, lacking))
        elif request.commit:
            request.copy_to.extend(self._holders)

    @property
    def _holders(self) -> list[str]:
        """The trusted nodes that should have a commit's states, besides the aggregator."""
        return trusted_holders(self._network, self._chain.aggregator)

    def repeating(self, current: PendingRound) -> list[str]:
        """The holders that can repeat a round's outer step, and have not done so yet."""
        if current.result is None or not current.result.HasField("mean"):
            return []
        behind = [peer for peer in self._roster.ready(self._holders) if peer not in current.held_by]
        if not self._chain.deferred:
            return behind
        # One that has missed a round since the last commit starts again from the next commit.
        return [peer for peer in behind if peer in self._chain.deferred[-1].held_by]

    def _only_stores(self, peer: str) -> bool:
        """Whether a trusted node cannot train the network, as a light install cannot."""
        worker = self._roster.by_peer.get(peer)
        return worker is None or worker.code == NO_MEMORY

    def _inspections(self) -> list[Inspection]:
        """The updates that the aggregator should fetch, and those that it should compare."""
        fetches = [fetch for each in self._chain.rounds for fetch in each.fetches()]
        return fetches + self._verification.comparisons()

    def weights_in_use(self) -> set[bytes]:
        """The digests of the weights that pending rounds, replays and trials start from."""
        return {
            *(each.start.digest for each in self._chain.rounds),
            *self._verification.queue.starting_weights(),
            *self._trials.starting_weights(),
        }

    def add_starts(self, peer: str, request: RoundRequest) -> None:
        """Lists the starting weights, and for a peer that is far behind, others that have them."""
        request.starts.extend(self._chain.starts())
        if peer in self._roster.trust.aggregators:  # others store too little for this to matter
            in_use = self.weights_in_use()
            for start in request.starts:
                start.is_settled = start.digest not in in_use
        held, recent = self._roster.weights_held, self._chain.recent()
        needs_weights = bool(request.start_digest) or request.HasField("replay")
        if not needs_weights or held.get(peer) in recent:
            return
        for start in (each for each in request.starts if each.digest in recent):
            same_or_newer = recent[: recent.index(start.digest) + 1]
            holders = [
                other
                for other in self._scheduler.prefetching
                if held.get(other) in same_or_newer and other != self._chain.aggregator
            ]
            for ref in start.weights:
                ref.holders.extend(self._rng.sample(holders, min(len(holders), SOURCES_MAX)))


def has_work(request: RoundRequest) -> bool:
    """Whether a request asks for a result."""
    aggregates = request.over or request.publish or request.commit or request.inspect
    return bool(aggregates or request.HasField("replay") or assignment_in(request))
