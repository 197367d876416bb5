"""Has peers repeat what others have trained in a round, and finds out who lies. Pure (DESIGN D14).

A peer's update follows from the commit, the data and its name: whoever rounds alike gets the same
one, to the bit, and others get one that is near it (`p2pnet.features.diloco.outer_step`). Both then
name the peer's own. Only once a peer has signed its own it is drawn whether another repeats all of
it. That takes as long as a round, so an update counts meanwhile; unless nobody has ever found one
of the peer valid: then it has to wait for that.

If a peer gets another update, one of the two has lied, and this node finds out which. Unless their
fingerprints say that they may differ: then the update is dropped without blame. A fingerprint is a
peer's own claim, so it never narrows the draw to a minority.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from p2pnet.features.verification.arbiter import Arbiter
from p2pnet.graph.attestations import may_compare
from p2pnet.graph.draft import UNITS_REPEATED_MIN
from p2pnet.v1 import common_pb2

PATIENCE, GRACE_S = 8.0, 60.0  # for who repeats a unit: times what that took its peer, and more
OTHER_RESULT = "another peer gets something else"
NOT_REPRODUCED = "a peer that rounds differently cannot reproduce it"


@dataclass(frozen=True, slots=True)
class SignedUpdate:
    """An update that a peer has signed. `fingerprint`: of how it rounds."""

    peer: str
    digest: bytes
    fingerprint: str
    signed: common_pb2.Signed


@dataclass(slots=True)
class Case:
    """A peer's update after a step, which `by` is to make, too.

    Attributes:
        by: "" if nobody can; see `RoundVerification.without`.
        said: what it and others have got.
        doubted: a peer that cannot refute the update has got another one.
        until: when somebody else is asked; infinity while `by` has not begun.
    """

    made: SignedUpdate
    after: int
    takes_s: float
    by: str
    said: dict[str, SignedUpdate] = field(init=False)
    until: float = math.inf
    doubted: bool = False

    def __post_init__(self) -> None:
        self.said = {self.made.peer: self.made}

    @property
    def is_contested(self) -> bool:
        """Whether a verifier has answered, and the case is still open."""
        return self.doubted or len(self.said) > 1

    @property
    def agreement(self) -> dict[str, bool]:
        """For each peer that has a result: whether it matches the update."""
        return {peer: result.digest == self.made.digest for peer, result in self.said.items()}

    def can_refute(self, fingerprint: str) -> bool:
        """Whether an honest peer with this fingerprint is sure to reproduce an honest update."""
        return may_compare((fingerprint, self.made.fingerprint))


@dataclass(frozen=True, slots=True)
class Finding:
    """What is known of a peer's update after a step now.

    `why`: it does not count. `liars`: with what shows that they have lied.
    """

    peer: str
    after: int
    why: str = ""
    liars: Mapping[str, Sequence[common_pb2.Signed]] = field(default_factory=dict)


class RoundVerification:
    """The checks of one network.

    Args:
        check: the network's setting.
        draw: returns a random number below 1, which nobody else can know.

    Attributes:
        cases: those that are open.
    """

    def __init__(self, arbiter: Arbiter) -> None:
        self.cases: list[Case] = []
        self._arbiter = arbiter

    def made(
        self, made: SignedUpdate, after: int, takes_s: float, peers: Mapping[str, str]
    ) -> bool:
        """A peer has trained; returns whether that must not count before it was checked.

        `peers`: who could repeat it, and how they round.
        """
        if made.peer == self._arbiter.me:
            return False
        if self.awaits(made.peer, after) and not self._arbiter.verifies_all:
            return True  # it may have lied, which this node finds out now
        rate = self._arbiter.rate([made.peer], UNITS_REPEATED_MIN)
        if self._arbiter.draw() >= rate:
            return False
        self.cases.append(Case(made, after, takes_s, self._drawn(made, peers)))
        return rate >= 1

    def awaits(self, peer: str, after: int) -> bool:
        """Whether a peer's update is repeated, or the peer may have lied earlier."""
        return any(
            (it.made.peer, it.after) == (peer, after) or (it.is_contested and peer in it.said)
            for it in self.cases
        )

    def deadline(self) -> float:
        """When `without` must be called next."""
        return min((case.until for case in self.cases), default=math.inf)

    def asked(self, by: str, now: float) -> Case | None:
        """What a peer is to repeat now, if anything: disputes first, then the oldest."""
        assigned = (case for case in self.cases if case.by == by)
        case = max(assigned, key=lambda case: case.is_contested, default=None)
        if case is not None:
            case.until = min(case.until, now + PATIENCE * case.takes_s + GRACE_S)
        return case

    def repeated(self, case: Case, made: SignedUpdate, peers: Mapping[str, str]) -> Finding:
        """A peer has made the same update, or another one. `peers`: as for `made`."""
        first, me = case.made, self._arbiter.me
        if made.digest == first.digest or case.can_refute(made.fingerprint):
            case.said[made.peer] = made
            is_settled = self._arbiter.is_confirmed(case.agreement) is not None
        else:
            case.doubted, is_settled = True, False
        if is_settled or made.peer == me or me not in peers or not case.can_refute(peers[me]):
            return self._close(case)
        case.by, case.until = me, math.inf  # which finds out who of them has lied
        return Finding(first.peer, case.after, OTHER_RESULT)

    def without(self, peers: Mapping[str, str], now: float, since: int = 0) -> list[Finding]:
        """Has others repeat what peers do not that are gone or late; returns what nobody can.

        `since`: the first step whose states are kept, without which nobody can begin.
        """
        found = []
        for case in list(self.cases):
            if case.by in peers and now < case.until:
                continue
            others = {peer: kind for peer, kind in peers.items() if peer != case.by}
            if case.after < since:
                case.by = ""
            elif case.by in peers and self._arbiter.me in peers:
                # No second draw: the deadline follows from the speed that the author claims.
                case.by = self._arbiter.me
            else:
                case.by = self._drawn(case.made, others)
            case.until = math.inf
            if case.is_contested or not case.by:
                found.append(self._close(case))
        return found

    def _drawn(self, made: SignedUpdate, peers: Mapping[str, str]) -> str:
        """A verifier for an update; "" if there is no other peer.

        The less busy of two random peers ("the power of two choices", Mitzenmacher, 2001). Always
        taking the least busy would favour an accomplice, who agrees without computing.
        """
        pool = [peer for peer in peers if peer != made.peer]
        comparable = [peer for peer in pool if may_compare((peers[peer], made.fingerprint))]
        if 2 * len(comparable) > len(pool):
            pool = comparable
        if not pool:
            return ""
        choices = [self._arbiter.pick(pool) for _ in range(2)]
        return min(choices, key=lambda peer: sum(case.by == peer for case in self.cases))

    def _close(self, case: Case) -> Finding:
        """Says who has lied. If that can't be known, it is who contradicts ever more others."""
        self.cases.remove(case)
        said, peer, is_true = case.said, case.made.peer, self._arbiter.is_confirmed(case.agreement)
        if not is_true or (len(said) == 1 and case.doubted):
            self._arbiter.reputation.doubt(peer)
        if len(said) == 1 and case.doubted:
            return Finding(peer, case.after, NOT_REPRODUCED)
        if len(said) == 1:
            return Finding(
                peer, case.after, "nobody can check it" if self._arbiter.verifies_all else ""
            )
        agrees = case.agreement
        against = {one: [other for other in said if agrees[other] != agrees[one]] for one in said}
        if is_true is None:
            verdicts = self._arbiter.repeat_offenders(against)
        else:
            verdicts = {one: agrees[one] != is_true for one in said}
        liars = {
            one: [said[signer].signed for signer in (one, *against[one])]
            for one, is_faulty in self._arbiter.record(verdicts).items()
            if is_faulty
        }
        return Finding(peer, case.after, "" if is_true else OTHER_RESULT, liars)
