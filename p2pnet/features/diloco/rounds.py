"""One round of DiLoCo: who takes part, and which results count. Sans-I/O.

Starting from the last commit, each peer trains the whole network locally for some steps (the inner
loop). The change of its weights is its pseudo-gradient, or `update`. Once most of them have arrived
the round ends, and the outer step combines them into the next commit: see
`p2pnet.features.diloco.outer_step`.

The outer step is deterministic, and every ready peer computes it, including those that were late or
had no share of the batch. So being fast gives a peer no extra influence. The orchestrator's own
result decides if it has one; otherwise the majority's.
"""

from __future__ import annotations

import hashlib
import math
import statistics
from collections import Counter
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from p2pnet.base import keys
from p2pnet.base.core import Tick
from p2pnet.errors import ForgedError, MalformedError
from p2pnet.features.diloco.assignments import (
    ASSIGNED_MAX,
    LOOP_STEPS_MAX,
    TRAINERS_MAX,
    assignment_of,
)
from p2pnet.log.history import History
from p2pnet.v1 import common_pb2, log_pb2, pnode_pb2

# Dividing the batch


def divide_batch(
    batch_size: int, speeds: Mapping[str, float], smallest: int = 1, most: int = TRAINERS_MAX
) -> dict[str, int]:
    """Divides a step's samples among peers in proportion to their speeds.

    Args:
        speeds: in any unit. 0 means unknown, and counts as the median.
        smallest: the fewest samples that the network takes. If the batch is too small for all
            peers, the fastest ones take part.
    """
    known = [speed for speed in speeds.values() if speed > 0]
    usual = statistics.median(known) if known else 1.0
    rates = {peer: speeds[peer] or usual for peer in sorted(speeds)}
    slots = min(most, max(1, batch_size // smallest))
    chosen = sorted(rates, key=lambda peer: -rates[peer])[:slots]
    total = math.fsum(rates[peer] for peer in chosen)
    exact = {peer: batch_size * rates[peer] / total for peer in sorted(chosen)}
    found = {peer: max(smallest, int(share)) for peer, share in exact.items()}
    left = batch_size - sum(found.values())
    for peer in sorted(exact, key=lambda peer: found[peer] - exact[peer])[: max(0, left)]:
        found[peer] += 1
    return found


# Units: a peer's signed description of its inner loop


def base_of(
    step: int, states: Mapping[str, common_pb2.BlobRef], statements: Iterable[common_pb2.Signed]
) -> bytes:
    """Identifies a round's starting point: SHA-256 of a commit's step, states and `statements`.

    `statements`: see `job_statements`.
    """
    whole = hashlib.sha256(str(step).encode())
    for vnode in sorted(states):
        whole.update(b"\0" + vnode.encode() + b"\0" + states[vnode].digest)
    for signed in statements:
        whole.update(keys.sha256(signed.payload))
    return whole.digest()


def job_statements(history: History) -> tuple[common_pb2.Signed, ...]:
    """Returns the log's signed job, and its statements on learning rate and schedule."""
    job = () if history.job is None else (history.job.signed,)
    return (*job, *history.terms.signed)


def job_digest(statements: Iterable[common_pb2.Signed]) -> bytes:
    """Identifies the result of `job_statements`."""
    return base_of(0, {}, statements)


def base_in(history: History, commit: log_pb2.Commit) -> bytes:
    """Returns `base_of` for a commit in a network's log."""
    return base_of(int(commit.step), commit.states, job_statements(history))


def digest_of(states: Mapping[str, common_pb2.BlobRef]) -> bytes:
    """Identifies the result of an outer step."""
    whole = hashlib.sha256()
    for vnode in sorted(states):
        ref = states[vnode]
        whole.update(f"{vnode}\0{ref.size_bytes}\0{ref.digest.hex()}\0".encode())
    return whole.digest()


def open_update(
    signed: common_pb2.Signed, network_id: str, bases: Container[bytes], trainer: str = ""
) -> tuple[str, pnode_pb2.Unit]:
    """Verifies and parses a signed unit. Returns its signer and the unit.

    Args:
        trainer: the peer whose inner loop the signer has replayed; "" for the signer's own.

    Raises:
        MalformedError, ForgedError: it is invalid, or its round starts from none of `bases`.
    """
    peer = keys.verify(keys.ROUND_UPDATE, signed)
    problem = "a peer's result of a round cannot be parsed"
    unit = keys.parse_message(pnode_pb2.Unit, signed.payload, problem)
    if (unit.network_id, unit.trainer) != (network_id, trainer) or unit.base not in bases:
        raise ForgedError("a peer's result is not the one that it was asked for")
    if assignment_of(unit).steps > LOOP_STEPS_MAX or unit.samples > ASSIGNED_MAX:
        raise MalformedError("a peer has trained no steps, or too many")
    if len(unit.update.digest) != 32 or not math.isfinite(unit.loss):
        raise MalformedError("a peer's result lacks an update or a loss")
    return peer, unit


# The state machine of a round

# Scales the wait for stragglers: their share of the work, times the time so far.
STRAGGLER_PATIENCE = 1.0
ROUND_GRACE_S = 5.0
ROUND_STALL_S = 600.0  # without a micro-batch, or an answer
RESTARTS_MAX = 8  # of a peer in a round; otherwise it could pretend to make progress for ever
NO_MAJORITY = "no majority of the peers has the same result"
INVALID = "its update is invalid"


@dataclass(frozen=True, slots=True)
class InnerProgress:
    """A peer has done this many steps of its inner loop, and this many micro-batches in all."""

    peer: str
    steps: int
    micro_batches: int = 0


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


@dataclass(slots=True)
class Contribution:
    """One peer's contribution to a round. `why` is set if it does not count."""

    samples: int  # per step
    steps: int = 0
    micro_batches: int = 0
    update: int = 0  # the samples of its pseudo-gradient; 0: none yet, or rejected
    unsure: bool = False
    why: str = ""
    progress_at: float = 0.0  # when it last made progress
    restarts: int = 0

    def advance(self, steps: int, micro_batches: int, now: float) -> None:
        """Records its progress. A peer that was left out counts again, a few times."""
        if (steps, micro_batches) == (self.steps, self.micro_batches) and not self.why:
            return
        self.restarts += bool(self.why) or steps < self.steps or micro_batches < self.micro_batches
        if self.restarts <= RESTARTS_MAX:
            self.steps, self.micro_batches = steps, micro_batches
            self.why, self.progress_at = "", now


@dataclass
class Contributions:
    """The contributions to one round, whoever decides when it ends.

    Args:
        shares: each peer's samples per step; see `divide_batch`.
        slow_s: what a slow machine needs for a micro-batch, which is added to `ROUND_STALL_S`.

    Attributes:
        counted: the peers whose updates enter the outer step, once that is decided.
    """

    shares: Mapping[str, int]
    began: float
    slow_s: float = field(default=0.0, kw_only=True)

    def __post_init__(self) -> None:
        self.counted: tuple[str, ...] = ()
        self.parts = {
            peer: Contribution(share, progress_at=self.began)
            for peer, share in sorted(self.shares.items())
        }

    def _stalls_at(self, part: Contribution) -> float:
        return part.progress_at + ROUND_STALL_S + self.slow_s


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
            case InnerProgress(peer, steps, micro_batches) if self.phase is Phase.TRAINING:
                self.parts[peer].advance(steps, micro_batches, now)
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
