"""Verifies DiLoCo rounds by having peers recompute each other's updates. Sans-I/O.

A peer's update (its pseudo-gradient) is determined by the commit, the data and its peer id. A
verifier with the same rounding gets the same bits; others get a close result
(`algorithm.update_comparison`). In both cases the verifier signs the author's digest. Whether
an update is recomputed is drawn only after its author has signed it. Recomputing takes as long as a
round, so the update is used in the meantime, unless its author has no verified results yet.

If a verifier gets a different update, one of the two is faulty, and this node recomputes it to find
out which. If their fingerprints allow them to differ, the update is dropped without blame instead.
Peers claim their own fingerprints, so these never narrow the choice of verifier to a minority.
`Arbiter` has the rules that are shared with the verification of steps.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from p2pnet.graph.attestations import may_compare
from p2pnet.graph.settings import UPDATES_VERIFIED_MIN
from p2pnet.v1 import common_pb2
from p2pnet.verification.arbiter import Arbiter

# A verifier gets this multiple of the author's time, plus a grace.
VERIFIER_PATIENCE, VERIFIER_GRACE_S = 8.0, 60.0
OTHER_RESULT = "a verifier got a different result"
OTHER_ROUNDING = "a peer that rounds differently cannot reproduce it"


@dataclass(frozen=True, slots=True)
class SignedUpdate:
    """A signed pseudo-gradient; `fingerprint` identifies how its signer rounds."""

    peer: str
    digest: bytes
    fingerprint: str
    signed: common_pb2.Signed


@dataclass(slots=True)
class Task:
    """The verification of one update, from the round after step `after`.

    Attributes:
        by: the verifier; "" if there is none, see `RoundVerification.reassign`.
        results: the results of the author and the verifiers.
        doubted: a verifier that cannot refute the update got a different one.
        until: when the verifier is replaced; infinity until it has started.
    """

    made: SignedUpdate
    after: int
    takes_s: float
    by: str
    results: dict[str, SignedUpdate] = field(init=False)
    until: float = math.inf
    doubted: bool = False

    def __post_init__(self) -> None:
        self.results = {self.made.peer: self.made}

    @property
    def is_contested(self) -> bool:
        """Whether a verifier has answered without settling the task."""
        return self.doubted or len(self.results) > 1

    @property
    def agreement(self) -> dict[str, bool]:
        """For each peer that has a result: whether it matches the update."""
        return {peer: result.digest == self.made.digest for peer, result in self.results.items()}

    def can_refute(self, fingerprint: str) -> bool:
        """Whether an honest peer with this fingerprint must reproduce an honest update."""
        return may_compare((fingerprint, self.made.fingerprint))


@dataclass(frozen=True, slots=True)
class Finding:
    """The current finding on a peer's update.

    `why` is the reason for rejecting it, if any. `faulty` maps faulty peers to the evidence.
    """

    peer: str
    after: int
    why: str = ""
    faulty: Mapping[str, Sequence[common_pb2.Signed]] = field(default_factory=dict)


class RoundVerification:
    """Verifies the updates of one network; `tasks` are the open verifications."""

    def __init__(self, arbiter: Arbiter) -> None:
        self.tasks: list[Task] = []
        self._arbiter = arbiter

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        for task in self.tasks:
            assert task.made.peer not in (task.by, self._arbiter.me)

    def sample(
        self, made: SignedUpdate, after: int, takes_s: float, peers: Mapping[str, str]
    ) -> bool:
        """Samples a new update; returns whether it must be verified before it is used.

        `peers` are the possible verifiers, with their fingerprints.
        """
        if made.peer == self._arbiter.me:
            return False
        if self.awaits(made.peer, after) and not self._arbiter.verifies_all:
            return True  # it is party to a dispute that this node is settling
        rate = self._arbiter.rate([made.peer], UPDATES_VERIFIED_MIN)
        if self._arbiter.draw() >= rate:
            return False
        self.tasks.append(Task(made, after, takes_s, self._drawn(made, peers)))
        return rate >= 1

    def awaits(self, peer: str, after: int) -> bool:
        """Whether this update is being verified, or the peer is party to an open dispute."""
        return any(
            (c.made.peer, c.after) == (peer, after) or (c.is_contested and peer in c.results)
            for c in self.tasks
        )

    def deadline(self) -> float:
        """When `reassign` must be called next."""
        return min((task.until for task in self.tasks), default=math.inf)

    def next_task(self, by: str, now: float) -> Task | None:
        """The task that a verifier should work on, if any: disputes first, then the oldest."""
        assigned = (task for task in self.tasks if task.by == by)
        task = max(assigned, key=lambda task: task.is_contested, default=None)
        if task is not None:
            task.until = min(task.until, now + VERIFIER_PATIENCE * task.takes_s + VERIFIER_GRACE_S)
        return task

    def recomputed(self, task: Task, made: SignedUpdate, peers: Mapping[str, str]) -> Finding:
        """Handles a verifier's result; `peers` is as for `sample`."""
        first, me = task.made, self._arbiter.me
        if made.digest == first.digest or task.can_refute(made.fingerprint):
            task.results[made.peer] = made
            is_settled = self._arbiter.is_confirmed(task.agreement) is not None
        else:
            task.doubted, is_settled = True, False
        if is_settled or made.peer == me or me not in peers or not task.can_refute(peers[me]):
            return self._close(task)
        task.by, task.until = me, math.inf  # this node settles the dispute
        return Finding(first.peer, task.after, OTHER_RESULT)

    def reassign(self, peers: Mapping[str, str], now: float, since: int = 0) -> list[Finding]:
        """Replaces verifiers that are gone or late; closes the tasks that cannot continue.

        `since` is the earliest step whose states are retained; older rounds cannot be recomputed.
        """
        found = []
        for task in list(self.tasks):
            if task.by in peers and now < task.until:
                continue
            others = {peer: kind for peer, kind in peers.items() if peer != task.by}
            if task.after < since:
                task.by = ""
            elif task.by in peers and self._arbiter.me in peers:
                # Do not draw again: the author controls the deadline through its claimed speed.
                task.by = self._arbiter.me
            else:
                task.by = self._drawn(task.made, others)
            task.until = math.inf
            if task.is_contested or not task.by:
                found.append(self._close(task))
        return found

    def _drawn(self, made: SignedUpdate, peers: Mapping[str, str]) -> str:
        """Draws a verifier for an update; "" if there is no other peer.

        Takes the less busy of two random peers ("the power of two choices", Mitzenmacher, 2001).
        Always taking the least busy would favour an accomplice, who agrees without computing.
        """
        pool = [peer for peer in peers if peer != made.peer]
        comparable = [peer for peer in pool if may_compare((peers[peer], made.fingerprint))]
        if 2 * len(comparable) > len(pool):
            pool = comparable
        if not pool:
            return ""
        choices = [self._arbiter.pick(pool) for _ in range(2)]
        return min(choices, key=lambda peer: sum(task.by == peer for task in self.tasks))

    def _close(self, task: Task) -> Finding:
        """Closes a task. If it is undecided, only repeat offenders are found faulty."""
        self.tasks.remove(task)
        results, peer, agrees = task.results, task.made.peer, task.agreement
        is_true = self._arbiter.is_confirmed(agrees)
        if not is_true or (len(results) == 1 and task.doubted):
            self._arbiter.reputation.doubt(peer)
        if len(results) == 1 and task.doubted:
            return Finding(peer, task.after, OTHER_ROUNDING)
        if len(results) == 1:
            why = "no peer can verify it" if self._arbiter.verifies_all else ""
            return Finding(peer, task.after, why)
        against = {one: [p for p in results if agrees[p] != agrees[one]] for one in results}
        if is_true is None:
            verdicts = self._arbiter.repeat_offenders(against)
        else:
            verdicts = {one: agrees[one] != is_true for one in results}
        faulty = {
            one: [results[signer].signed for signer in (one, *against[one])]
            for one, is_faulty in self._arbiter.record(verdicts).items()
            if is_faulty
        }
        return Finding(peer, task.after, "" if is_true else OTHER_RESULT, faulty)
