"""A job's uncommitted rounds, each of which starts from the result of the one before. Sans-I/O.

Half of the machines train a round while the others verify the last one. So the chain usually has
two rounds, and only its first can be committed.

A commit costs more than a round of gradients, so those are committed by time, several at once.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

from p2pnet.graph.round_needs import DELTAS_MAX, UNCOMMITTED_MAX
from p2pnet.log.jobs import Job
from p2pnet.rounds.community.orchestrator.pending_round import PendingRound, Phase
from p2pnet.rounds.orchestrator.round_ledger import RoundLedger
from p2pnet.v1.pnode_pb2 import RoundStart

DEFERRED_S_MAX = 50.0  # so that a crash loses at most a minute
DEFERRED_MAX = 32  # rounds, whose reports must all fit into a journal


class RoundChain:
    """The pending rounds, and their starting weights for as long as members may need them.

    Attributes:
        aggregator: the trusted node that holds their updates; "" if none is ready.
        rounds: the earliest first.
        deferred: the final rounds before those, which the next commit will include.
        ledger: what the next round is planned from.
        last_begun: the last round that has begun, even if it is over.
        committed: the step and the digest of the last commit.
        newest: the published weights that the next round starts from, if there are any.
    """

    def __init__(self) -> None:
        self.aggregator = ""
        self.rounds: list[PendingRound] = []
        self.deferred: list[PendingRound] = []
        self.ledger: RoundLedger  # set when a job begins
        self.last_begun: PendingRound | None = None
        self.committed = RoundStart()
        self.newest: RoundStart | None = None
        self._starts: dict[bytes, RoundStart] = {}  # by digest

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert len(self.rounds) <= UNCOMMITTED_MAX
        assert self.newest is None or self.newest.digest in self._starts
        for earlier, later in pairwise(self.rounds):
            assert later.start.digest == earlier.result_digest
            assert later.phase is not Phase.COMMITTING
        for each in self.rounds:
            each.check()

    # The rounds

    def next_start(self, job: Job, *, may_commit: bool) -> RoundStart | None:
        """The weights that a new round would start from; None if none may begin now.

        Args:
            may_commit: False during a commit or a validation, and before the job is fed.
        """
        if self.newest is None or self.newest.step >= job.last_step:
            return None
        if self.last_begun is None and not may_commit:
            return None
        if len(self.rounds) >= UNCOMMITTED_MAX:
            return None
        if any(each.result is None for each in self.rounds):
            return None
        return self.newest

    def append(self, begun: PendingRound, in_use: Iterable[bytes]) -> None:
        """Adds a round, and forgets the starting weights that nobody needs any more.

        Args:
            in_use: the digests of those that earlier rounds, replays and trials start from.
        """
        self.last_begun = begun
        self.ledger = begun.ledger
        self.rounds.append(begun)
        needed = {*in_use, *self.recent()}
        self._starts = {digest: each for digest, each in self._starts.items() if digest in needed}

    def awaits_copies(self, current: PendingRound) -> bool:
        """Whether a round is committed as soon as other trusted nodes have its states."""
        return (
            current is self.rounds[0]
            and current.phase is Phase.PROVISIONAL
            and current.has_required_rulings
        )

    def may_defer(self, awaited_step: int, now: float) -> bool:
        """Whether the first round is verified, and the next one's commit will be soon enough.

        Args:
            awaited_step: of the next validation, or of the job's end.
        """
        if not (self.rounds and self.awaits_copies(self.rounds[0])):
            return False
        first = self.rounds[0]
        age_s = now - (self.deferred or self.rounds)[0].clock.began
        return (
            first.ledger.plan.is_gradient
            and first.after + 1 == first.new_step < awaited_step
            and age_s + first.clock.round_s < DEFERRED_S_MAX
            and len(self.deferred) < DEFERRED_MAX
        )

    def defer_first(self) -> None:
        """Makes the first round final, without a commit of its own."""
        self.rounds[0].begin_commit()
        self.deferred.append(self.rounds.pop(0))

    @property
    def committing(self) -> PendingRound | None:
        """The round whose commit is being appended to the log, if any."""
        return next((each for each in self.rounds if each.phase is Phase.COMMITTING), None)

    @property
    def first_provisional(self) -> PendingRound | None:
        """The earliest round that has a result, but no commit."""
        return next((each for each in self.rounds if each.phase is Phase.PROVISIONAL), None)

    def later_than(self, current: PendingRound) -> list[PendingRound]:
        """The rounds that build on a round's result."""
        return self.rounds[self.rounds.index(current) + 1 :]

    def remove_committed(self) -> None:
        """Removes the first round, now that the log has its commit."""
        del self.rounds[0]
        self.deferred.clear()

    def remove_from(self, first: PendingRound) -> None:
        """Removes a round and all later ones. Their samples will be assigned again."""
        self.rounds = self.rounds[: self.rounds.index(first)]
        self.continue_from(first.start)
        self.ledger = self.rounds[-1].ledger if self.rounds else first.ledger

    # Their starting weights

    @property
    def lacks_start(self) -> bool:
        """Whether the aggregator must publish the last commit's weights for the next round."""
        return self.newest is None and not self.rounds

    def continue_from(self, start: RoundStart | None) -> None:
        """Has the next round start from these weights, or with None from the last commit."""
        self.newest = start
        if start is not None:
            self._starts.pop(start.digest, None)  # so that it is listed last
            self._starts[start.digest] = start

    def recent(self) -> list[bytes]:
        """The digests of the newest weights, and of those that are only a few deltas behind."""
        digests: list[bytes] = []
        start = self.newest
        while start is not None and len(digests) <= DELTAS_MAX:
            digests.append(start.digest)
            start = self._starts.get(start.previous)
        return digests

    def starts(self) -> list[RoundStart]:
        """All starting weights that members should keep, the newest last."""
        return list(self._starts.values())
