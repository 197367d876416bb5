"""Measures what a false update costs an attacker, and what verification costs everybody. Sans-I/O.

The shipped `Roster` and `CommunityVerification` admit peers, sample their updates, draw verifiers
and rule. There is no scheduler: the attacker trains in every round. An update is only a digest
here, and replays take no time. The attacker is as strong as its share of standing allows: a lost
identity is replaced at once, accomplices lie only if no honest peer verifies with them, and some
honest verifiers are silenced.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast

from p2pnet.graph.settings import UPDATES_VERIFIED_MIN
from p2pnet.records.access import Access
from p2pnet.rounds.algorithm.assignments import TRAINERS_MAX
from p2pnet.rounds.community.orchestrator.results import Result
from p2pnet.rounds.community.orchestrator.roster import Roster
from p2pnet.rounds.community.orchestrator.verification import CommunityVerification
from p2pnet.rounds.community.orchestrator.verification_task import (
    Kind,
    Outcome,
    Stability,
    Task,
)
from p2pnet.sim.sample_networks import chain
from p2pnet.v1 import records_pb2
from p2pnet.verification.reputation import Reputation
from p2pnet.verification.standings import Standings

TRUSTED_NODES = 5
_SILENCED = 0.25  # the share of honest verifiers that an attacker keeps from answering
_SLOW = 1e-6  # samples per second
_TRUE, _FALSE = b"true", b"false"


@dataclass(slots=True)
class Counts:
    """What has happened in a run. `lost` counts the attacker's identities."""

    updates: int = 0
    replays: int = 0
    false: int = 0
    accepted: int = 0
    lost: int = 0

    @property
    def lost_per_accepted(self) -> float:
        """The identities that one accepted false update has cost."""
        return self.lost / self.accepted if self.accepted else math.inf

    @property
    def verifying(self) -> float:
        """The share of all inner loops that were replays."""
        return self.replays / (self.updates + self.replays)


class _Unlimited(Standings):
    """Standings in which a new identity takes the place of each one that is lost."""

    def __init__(self, counts: Counts, peers: Sequence[str]) -> None:
        super().__init__(lambda: 0)
        self._counts = counts
        for peer in peers:
            self.grant(peer, peer)

    def quarantine(self, peer: str, group: str) -> int:
        self._counts.lost += 1
        return 0

    def put_on_probation(self, peer: str, group: str) -> None:
        self._counts.lost += 1


class Rounds:
    """Rounds among `peers` with standing, of which five are trusted and a `share` collude.

    A share `slow` is honest but too slow to verify, which then includes the trusted nodes. Nobody
    is silenced in that case. For `has_fast_pool`, see `Roster`.
    """

    def __init__(
        self,
        rng: random.Random,
        peers: int,
        share: float,
        check: str,
        verifiers: int,
        slow: float = 0.0,
        has_fast_pool: bool = False,
    ) -> None:
        self.counts = Counts()
        self._rng, self._all = rng, [str(number) for number in range(peers)]
        self._trusted = tuple(self._all[:TRUSTED_NODES])
        self._colluders = dict.fromkeys(self._all[peers - round(share * peers) :])
        self._slow = dict.fromkeys(self._all[: round(slow * peers)], _SLOW)
        self._network = SimpleNamespace(
            graph=chain("model", 2, 1),
            trusted=self._trusted,
            hosts=SimpleNamespace(alive=self._all, members={}, is_leaving=lambda peer: False),
            access=Access(),
            job=None,
            now=0.0,
            committed_step=0,
            emit=_ignore,
            quarantine=_ignore,
        )
        terms = records_pb2.Community(check=check, verifiers=verifiers)
        policy = SimpleNamespace(charter="found", terms=terms)
        records = SimpleNamespace(
            reputation=Reputation(),
            standings=SimpleNamespace(table=_Unlimited(self.counts, self._all[TRUSTED_NODES:])),
            seats=SimpleNamespace(seat_of=lambda peer: "", is_banned=lambda peer: False),
            policy=lambda: policy,
        )
        self._roster = roster = Roster(cast(Any, self._network), cast(Any, records))
        roster.follow_members()
        roster.speeds |= self._slow
        roster.fast = self._all if has_fast_pool else ()
        for peer in self._all:
            roster.by_peer[peer].ready = True
            if peer not in self._trusted:
                roster.trust.identified(peer, peer)
        self._verification = CommunityVerification(cast(Any, self._network), roster, rng)

    def attack(self, false_updates: int) -> Counts:
        """Runs rounds of colluders, who cheat whenever they are verified as seldom as can be."""
        least = 1.0 if self._roster.trust.check_mode == "all" else UPDATES_VERIFIED_MIN
        while self.counts.false < false_updates:
            authors = self._drawn(list(self._colluders))
            self._round(
                {peer: self._roster.trust.verification_rate(peer) <= least for peer in authors}
            )
        return self.counts

    def work(self, rounds: int) -> Counts:
        """Runs rounds without faults, and returns the counts of these alone."""
        self.counts = Counts()
        for _ in range(rounds):
            self._round(dict.fromkeys(self._drawn(self._all), False))
        return self.counts

    def _drawn(self, peers: Sequence[str]) -> list[str]:
        return self._rng.sample(peers, min(len(peers), TRAINERS_MAX))

    def _round(self, cheats: dict[str, bool]) -> None:
        counts, verification = self.counts, self._verification
        updates = [_false(peer) if cheats[peer] else Result(peer, peer, _TRUE) for peer in cheats]
        verification.begin(updates, self._network.committed_step, 1.0, is_last=False, round_s=1.0)
        rejected = 0
        while not verification.queue.is_empty:
            for task in verification.queue:
                self._replay(task)
            for task, result, reference in verification.queue.comparisons():
                verification.queue.compared(task, result, reference, Outcome.FAR)
            # A ruling that the round does not wait for comes after the update has counted.
            rejected += sum(
                bool(ruling.why) and ruling.task.kind is Kind.REQUIRED
                for ruling in verification.advance()
            )
        verification.check()
        self._network.committed_step += 1
        self._roster.round += 1
        counts.updates += len(updates)
        counts.false += sum(cheats.values())
        counts.accepted += sum(cheats.values()) - rejected

    def _replay(self, task: Task) -> None:
        is_safe = not task.referee and all(peer in self._colluders for peer in task.verifiers)
        for peer in task.awaited:
            is_honest_volunteer = peer != task.referee and peer not in self._colluders
            if task.stability is Stability.TESTING:
                self._verification.queue.tested(task, is_unstable=False)
                continue
            if self._slow:
                if peer in task.unable and peer != task.referee:
                    continue
            elif self._colluders and is_honest_volunteer and self._rng.random() < _SILENCED:
                self._verification.queue.failed(task, peer)
                continue
            digest = task.update.digest if is_safe else _TRUE
            self._verification.queue.replayed(task, Result(peer, peer, digest), 0.0)
            self.counts.replays += 1


def _false(peer: str) -> Result:
    """A false update. Every other colluder invents a fingerprint as an excuse."""
    return Result(peer, peer, _FALSE, "invented" if int(peer) % 2 else "", samples=1)


def _ignore(*args: object, **fields: object) -> None:
    pass
