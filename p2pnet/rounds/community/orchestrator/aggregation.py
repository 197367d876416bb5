"""Directs the aggregator, which turns a round's updates into new weights. Sans-I/O.

The *aggregator* is a trusted node that holds the updates, compares them and applies the outer step.
That is this node, unless it cannot train the network. Nothing that volunteers store is needed
later.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from p2pnet.base.keys import short
from p2pnet.errors import MalformedError
from p2pnet.hops.refusals import clip
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.rounds.community.orchestrator.pending_round import PendingRound, Phase
from p2pnet.rounds.community.orchestrator.roster import Roster
from p2pnet.rounds.community.orchestrator.round_chain import RoundChain
from p2pnet.rounds.community.orchestrator.verification import CommunityVerification
from p2pnet.rounds.orchestrator.round_ledger import RoundLedger
from p2pnet.rounds.orchestrator.round_status import report_end
from p2pnet.rounds.orchestrator.round_strategy import INCOMPLETE
from p2pnet.rounds.planning.round_times import RoundTimes
from p2pnet.v1.pnode_pb2 import RoundReply, RoundRequest, UpdateReport

DISCARDED = "it has built on a result that was not committed"


@dataclass(slots=True)
class Aggregation:
    """Takes one job's rounds from their updates to their commits, or gives them up.

    Args:
        _commit: appends a round's commit, with the states in the aggregator's reply.
        _report: announces that a round has ended without a result, and why.
        _must_repeat: says whether a round with only these reports is `INCOMPLETE`.

    Attributes:
        waits_for: why the aggregator cannot go on, according to its last reply; may be empty.
    """

    _network: ControllerState
    _roster: Roster
    _verification: CommunityVerification
    _chain: RoundChain
    _times: RoundTimes
    _commit: Callable[[PendingRound, RoundReply], None]
    _report: Callable[[PendingRound, str], None]
    _must_repeat: Callable[[RoundLedger, Sequence[UpdateReport]], bool]
    waits_for: str = ""

    # Who aggregates

    def choose_aggregator(self) -> None:
        """Keeps the aggregator while it holds updates, and otherwise prefers this node."""
        chain, old = self._chain, self._chain.aggregator
        ready = self._roster.ready((self._network.key.peer_id, *self._roster.trust.aggregators))
        if old not in ready:
            self._aggregator_failed(old)
        holds_updates = (
            bool(chain.rounds or chain.deferred) or not self._verification.queue.is_empty
        )
        if old not in ready or not holds_updates:
            chain.aggregator = next(iter(ready), "")
        if chain.aggregator != old:
            chain.continue_from(None)

    def _aggregator_failed(self, peer: str) -> None:
        """Gives up the rounds whose updates and results only that node has."""
        lost = [each for each in self._chain.rounds if each.phase is not Phase.COMMITTING]
        if lost:
            worker = self._roster.by_peer.get(peer)
            why = "it has left" if worker is None else worker.why or "it computes wrongly"
            self._give_up(lost[0], f"its aggregator, {short(peer)}, has failed: {why}")

    # Which updates it combines

    def choose_updates(self, current: PendingRound, *, overlaps: bool) -> None:
        """Requests the outer step on a round's valid updates, and again if one proves false."""
        chain = self._chain
        current.leave_out_penalized()
        authors = current.valid_authors
        if not authors:
            reasons = (part.why for part in current.trainers.parts.values() if part.why)
            self._give_up(current, next(reasons))
            return

        if current.phase is not Phase.VERIFYING and authors != current.trainers.counted:
            # The outer step includes a rejected update, and so does all that was built on it.
            self.discard(chain.later_than(current))
            chain.continue_from(current.start)
            current.withdraw_outer_step()

        if current.phase is Phase.VERIFYING:
            may_overlap = overlaps and current.may_be_provisional
            if not (current.has_required_rulings or may_overlap):
                return
            if self._must_repeat(current.ledger, [each.report for each in current.valid_updates]):
                self._give_up(current, INCOMPLETE)
            else:
                current.request_outer_step(authors)

    def _give_up(self, current: PendingRound, why: str) -> None:
        """Ends a round without a result. Another one will start from the same weights."""
        self.discard(self._chain.later_than(current))
        self._report(current, why)
        self._chain.remove_from(current)

    def discard(self, last_rounds: Sequence[PendingRound], why: str = DISCARDED) -> None:
        """Drops the chain's last rounds without blame. Their samples are assigned again.

        Their updates are still verified, so that a cheater does not escape with its round.
        """
        for each in last_rounds:
            if each.phase is not Phase.COMMITTING:  # a committing round has reported its end
                report_end(self._network, each.trainers, each.after, why)
        if last_rounds:
            self._chain.remove_from(last_rounds[0])

    # Its replies

    def take_reply(self, request: RoundRequest, reply: RoundReply, *, may_commit: bool) -> None:
        """Takes the aggregator's answer to a poll. Raises MalformedError."""
        self.waits_for = clip(reply.waits_for)
        self._take_inspections(request, reply)
        self._take_aggregation(request, reply, may_commit=may_commit)

    def _take_inspections(self, request: RoundRequest, reply: RoundReply) -> None:
        """Takes the aggregator's downloads and comparisons of updates."""
        for found in reply.inspected:
            if found.index >= len(request.inspect):
                raise MalformedError("it reports an inspection that nobody asked for")
            asked = request.inspect[found.index]
            if asked.HasField("reference"):
                self._verification.compared(asked, found)
            elif self._chain.rounds:
                self._chain.rounds[-1].fetch_ended(asked.report, found)

    def _take_aggregation(
        self, request: RoundRequest, reply: RoundReply, *, may_commit: bool
    ) -> None:
        """Takes the weights that the aggregator has published, and the states it has stored."""
        chain = self._chain
        if request.publish and chain.lacks_start and reply.start.digest == chain.committed.digest:
            chain.continue_from(reply.start)
            chain.ledger.measured(reply.upcoming_tokens)
        for each in list(chain.rounds):
            if each.phase is Phase.OUTER_STEP and list(request.reports) == each.reports:
                self._take_outer_step(each, reply)
                continue
            is_stored = bool(reply.states) and request.commit == each.result_digest
            if is_stored and may_commit and chain.awaits_copies(each):
                self._commit(each, reply)

    def _take_outer_step(self, current: PendingRound, reply: RoundReply) -> None:
        if reply.missing or reply.invalid:
            self._give_up(current, "the aggregator has lost an update")
        elif reply.HasField("start"):
            waited_s = current.outer_step_published(self._chain.aggregator, reply.start)
            self._chain.continue_from(reply.start)
            current.ledger.measured(reply.upcoming_tokens)
            self._times.ended(waited_s)
