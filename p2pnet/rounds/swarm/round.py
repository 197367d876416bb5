"""One round in a swarm: who takes part, and which results count. Sans-I/O.

Starting from the last commit, each peer trains the whole network locally for some steps (the inner
loop). The change of its weights is its pseudo-gradient, or `update`. Once most of them have arrived
the round ends, and the outer step combines them into the next commit: see
`p2pnet.rounds.algorithm.outer_step`.

The outer step is deterministic, and every ready peer computes it, including those that were late or
had no share of the batch. So being fast gives a peer no extra influence. The orchestrator's own
result decides if it has one; otherwise the majority's.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from p2pnet.base.core import Tick
from p2pnet.rounds.rounds import ROUND_GRACE_S, ROUND_STALL_S, Contribution, Contributions

# Scales the wait for stragglers: their share of the work, times the time so far.
STRAGGLER_PATIENCE = 1.0
NO_MAJORITY = "no majority of the peers has the same result"
INVALID = "its update is invalid"


@dataclass(frozen=True, slots=True)
class InnerProgress:
    """A peer has done this many steps of its inner loop, and this many micro-batches in all."""

    peer: str
    steps: int
    micro_batches: int = 0
    step_share: float = 0.0  # see `Contribution`


@dataclass(frozen=True, slots=True)
class Finished:
    """A peer has a pseudo-gradient over `samples`. If `unsure`, it only counts once `Verified`."""

    peer: str
    samples: int
    unsure: bool = False
    steps: int = 0


@dataclass(frozen=True, slots=True)
class Verified:
    """Other peers have replayed a peer's inner loop. `why` is set if its result was rejected."""

    peer: str
    why: str = ""


@dataclass(frozen=True, slots=True)
class Failed:
    """A peer refuses to take part, or does not answer."""

    peer: str
    why: str


@dataclass(frozen=True, slots=True)
class OuterStepDone:
    """A peer has computed the outer step, and its new states have this digest.

    Without a digest, it could not fetch the pseudo-gradients of the peers in `missing`. `invalid`
    are the peers whose pseudo-gradients it has left out.
    """

    peer: str
    digest: bytes = b""
    missing: tuple[str, ...] = ()
    invalid: tuple[str, ...] = ()


Event = InnerProgress | Finished | Verified | Failed | OuterStepDone | Tick


@dataclass(frozen=True, slots=True)
class WrapUp:
    """Ask these peers to end their inner loops now, with the steps that they have done."""

    peers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RequestOuterStep:
    """Ask all `Round.peers` for the outer step over exactly these peers' pseudo-gradients."""

    peers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Commit:
    """The round is over: `holders` have the same new states."""

    holders: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class GiveUp:
    """The round has no result. Another one starts from the same commit."""

    why: str


Effect = WrapUp | RequestOuterStep | Commit | GiveUp


class Phase(Enum):
    """The phase of a round."""

    TRAINING = auto()
    OUTER_STEP = auto()
    OVER = auto()


@dataclass
class Round(Contributions):
    """Tracks one round, from the inner loops to the vote on the outer step.

    Args:
        me: the orchestrator's node.
        idle: peers that are ready but have no share.
        verified: while `me` is present, wait for its result instead of accepting a majority.
        patience: scales the wait for stragglers before `WrapUp`; None if they cannot end early.
        head_start_s: how long before `began` the peers may have started.
    """

    me: str = ""
    idle: Collection[str] = ()
    verified: bool = False
    patience: float | None = None
    head_start_s: float = 0.0
    phase: Phase = Phase.TRAINING
    _until: float = math.inf
    _wrap_up_at: float = math.inf
    _absent: set[str] = field(default_factory=set)
    _votes: dict[str, OuterStepDone] = field(default_factory=dict)

    @property
    def peers(self) -> tuple[str, ...]:
        """All peers that compute the outer step."""
        return (*self.parts, *self.idle)

    def handle(self, event: Event, now: float) -> list[Effect]:
        if self.phase is Phase.OVER:
            return []
        if isinstance(event, Failed):
            self._absent.add(event.peer)
        elif isinstance(event, InnerProgress | Finished | OuterStepDone):
            self._absent.discard(event.peer)
        match event:
            case InnerProgress(peer, steps, micro_batches, share) if self.phase is Phase.TRAINING:
                self.parts[peer].advance(steps, micro_batches, now, share)
            case Verified(peer, why):
                part = self.parts[peer]
                part.unsure = False
                if why:
                    part.update, part.why = 0, why
                    if peer in self.counted:
                        return self._request_without((peer,), now) or self._give_up(why)
                elif self.phase is Phase.TRAINING:
                    self._wait_for_stragglers(now)
            case Finished(peer, samples, unsure, steps) if not self.parts[peer].update:
                part = self.parts[peer]
                part.update, part.unsure, part.why, part.progress_at = samples, unsure, "", now
                part.steps = steps or part.steps
                if self.phase is Phase.OUTER_STEP:
                    self.parts[peer].why = "came too late"
                else:
                    self._wait_for_stragglers(now)
            case Failed(peer, why) if peer in (self.counted or self.parts):
                self.parts[peer].why = why
            case OuterStepDone(peer) if self.phase is Phase.OUTER_STEP:
                self._votes[peer] = event
                if peer in self.counted:
                    self.parts[peer].why = ""
        if self.phase is Phase.TRAINING:
            return self._training(now)
        return self._tally(now)

    def deadline(self) -> float | None:
        if self.phase is Phase.OVER:
            return None
        times = [self._stalls_at(part) for part in self._working() if not part.unsure]
        times += [at for at in (self._until, self._wrap_up_at) if at < math.inf]
        return min(times, default=None)

    def check(self) -> None:
        assert all(self.parts[peer].update for peer in self.counted)
        assert self.phase is Phase.TRAINING or self.counted or self.phase is Phase.OVER

    def _wait_for_stragglers(self, now: float) -> None:
        """Sets a deadline for stragglers once half of the work has arrived.

        Waiting idles all other peers, and only gains the stragglers' share of the work.
        """
        whole = sum(part.samples for part in self.parts.values() if not part.why)
        left = sum(part.samples for part in self._working()) / whole
        if left > 0.5:
            return
        wait_s = (now - self.began + self.head_start_s) * left * STRAGGLER_PATIENCE
        if self.patience is not None:
            self._wrap_up_at = now + wait_s * self.patience
            wait_s += wait_s * self.patience
        self._until = now + wait_s + ROUND_GRACE_S

    def _working(self) -> list[Contribution]:
        if self.phase is not Phase.TRAINING:
            return []
        parts = self.parts.values()
        return [part for part in parts if (not part.update or part.unsure) and not part.why]

    def _training(self, now: float) -> list[Effect]:
        for part in self._working():
            if now >= self._stalls_at(part) and not part.unsure:
                part.why = "has stalled"
        done = {peer: part for peer, part in self.parts.items() if part.update and not part.unsure}
        if self._working() and now < self._until:
            return self._wrap_up() if now >= self._wrap_up_at else []
        if not done:
            why = next((part.why for part in self.parts.values() if part.why), "no peer is online")
            return self._give_up(why)
        for part in self._working():
            part.why = f"is late: {part.steps} steps were done"
            if part.unsure:
                part.why = "was not verified in time"
        return self._request_outer_step(tuple(done), now)

    def _wrap_up(self) -> list[Effect]:
        self._wrap_up_at, self.patience = math.inf, None
        return [WrapUp(tuple(peer for peer, part in self.parts.items() if not part.update))]

    def _request_outer_step(self, peers: tuple[str, ...], now: float) -> list[Effect]:
        self.phase, self.counted, self._until = Phase.OUTER_STEP, peers, now + ROUND_STALL_S
        self.began, self._wrap_up_at = now, math.inf
        self._votes.clear()
        return [RequestOuterStep(peers)]

    def _request_without(self, without: Collection[str], now: float) -> list[Effect]:
        left = tuple(peer for peer in self.counted if peer not in without)
        return self._request_outer_step(left, now) if left else []

    def _tally(self, now: float) -> list[Effect]:
        """Counts the results of the outer step: commits, repeats it, gives up, or waits."""
        present = [peer for peer in self.peers if peer not in self._absent]
        votes = {peer: self._votes[peer] for peer in present if peer in self._votes}
        has_own = self.me in votes and bool(votes[self.me].digest)
        voters = [self.me] if has_own or (self.verified and self.me in present) else present
        cast = [votes[peer] for peer in voters if peer in votes]
        for digest, count in Counter(vote.digest for vote in cast).items():
            if digest and 2 * count > len(voters):
                return self._commit_or_wait(digest, votes, now)
        is_final = len(cast) == len(voters) or now >= self._until
        needed = len(cast) / 2 if is_final else (len(voters) + 1) / 2
        if unusable := self._missed_by(needed, cast):
            return self._drop(unusable, cast, now)
        return self._give_up(NO_MAJORITY if cast else "no peer is left") if is_final else []

    def _commit_or_wait(
        self, digest: bytes, votes: Mapping[str, OuterStepDone], now: float
    ) -> list[Effect]:
        """Gives trainers a moment to finish the outer step, which saves them a download."""
        pending = sum(peer not in self._absent and peer not in votes for peer in self.counted)
        if sum(vote.digest == digest for vote in votes.values()) > 1:
            wait_s = (now - self.began) * pending / len(self.counted) * STRAGGLER_PATIENCE
            wait_s += ROUND_GRACE_S
            self._until = min(self._until, now + wait_s)
        return [] if pending and now < self._until else self._commit(digest, votes)

    def _missed_by(self, needed: float, votes: Sequence[OuterStepDone]) -> list[str]:
        """Returns the peers whose pseudo-gradients at least `needed` voters cannot use."""
        misses = {peer: sum(peer in vote.missing for vote in votes) for peer in self.counted}
        return [peer for peer, count in misses.items() if count and count >= needed]

    def _drop(
        self, unusable: Sequence[str], votes: Sequence[OuterStepDone], now: float
    ) -> list[Effect]:
        """Repeats the outer step without the pseudo-gradients that most voters cannot use."""
        for peer in unusable:
            is_invalid = any(peer in vote.invalid for vote in votes)
            self.parts[peer].why = INVALID if is_invalid else "its update could not be fetched"
        if len(self.counted) == 1:
            return self._give_up("no update can be used")
        largest = max(unusable, key=lambda peer: self.parts[peer].update)
        return self._request_without(unusable, now) or self._request_outer_step((largest,), now)

    def _commit(self, digest: bytes, votes: Mapping[str, OuterStepDone]) -> list[Effect]:
        holders = tuple(peer for peer, vote in votes.items() if vote.digest == digest)
        for peer in self.counted:
            if peer in votes and votes[peer].digest not in (b"", digest):
                self.parts[peer].why = "has another result than the others"
            elif peer in votes[holders[0]].invalid:
                self.parts[peer].why = INVALID
        self.phase = Phase.OVER
        return [Commit(holders)]

    def _give_up(self, why: str) -> list[Effect]:
        self.phase = Phase.OVER
        return [GiveUp(why)]
