"""Tracks a round's trainers, until the aggregator holds their updates or time is up. Sans-I/O."""

from __future__ import annotations

from collections.abc import Container, Mapping

from p2pnet.rounds.community.orchestrator.round_clock import RoundClock
from p2pnet.rounds.rounds import Contributions

WITHHELD = "its update could not be fetched"


class UpdateCollector(Contributions):
    """Each trainer is first `working`, then `unfetched`, and then done, unless it is left out.

    Args:
        shares: each trainer's samples per step.
        trusted: the first of these nodes that finishes sets the clock.
        trusted_s: what one of them would need for the median share, in case none trains.
        slow_s: see `Contributions`.
    """

    def __init__(
        self,
        shares: Mapping[str, int],
        clock: RoundClock,
        trusted: Container[str],
        *,
        trusted_s: float = 0.0,
        slow_s: float = 0.0,
    ) -> None:
        super().__init__(shares, clock.began, slow_s=slow_s)
        self._clock = clock
        self._trusted = trusted
        self._fetched: set[str] = set()
        if not self._awaited_trusted():
            clock.set(clock.began + trusted_s)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert all(self.parts[peer].update for peer in self._fetched)
        assert self._fetched.issuperset(self.counted)

    @property
    def working(self) -> list[str]:
        """The trainers that are still in their inner loops."""
        return [peer for peer, part in self.parts.items() if not part.update and not part.why]

    @property
    def unfetched(self) -> list[str]:
        """The trainers that have reported an update which the aggregator does not hold yet."""
        reported = (peer for peer, part in self.parts.items() if part.update and not part.why)
        return [peer for peer in reported if peer not in self._fetched]

    @property
    def is_complete(self) -> bool:
        """Whether no further update is awaited."""
        return not self.working and not self.unfetched

    @property
    def wrap_up_at(self) -> float:
        """When the stragglers should end their inner loops."""
        finished = sum(bool(part.update) for part in self.parts.values())
        return self._clock.wrap_up_at(have_half_finished=2 * finished >= len(self.parts))

    def finished(self, peer: str, samples: int, steps: int, now: float) -> None:
        """Takes a trainer's report of its update."""
        self.parts[peer].update = samples
        self.parts[peer].steps = steps
        if peer in self._trusted:
            self._clock.set(now)

    def fetched(self, peer: str) -> None:
        """Notes that the aggregator holds a trainer's update."""
        self._fetched.add(peer)

    def leave_out(self, peer: str, why: str) -> None:
        """Notes why a trainer's work does not count, unless an earlier reason is known."""
        if peer in self.parts and not self.parts[peer].why:
            self.parts[peer].why = why

    def is_left_out(self, peer: str) -> bool:
        """Whether it is certain that a trainer's work does not count."""
        return bool(self.parts[peer].why)

    def tick(self, now: float) -> list[str]:
        """Leaves out the trainers whose time is up, and returns them."""
        for peer in self._awaited_trusted():
            if now >= self._stalls_at(self.parts[peer]):
                self.leave_out(peer, "has stalled")
        if not self._awaited_trusted():
            self._clock.set(now)
        late = self.working if now >= self._clock.close_at else []
        for peer in late:
            self.leave_out(peer, f"is late: {self.parts[peer].steps} steps were done")
        withheld = self.unfetched if now >= self._clock.fetched_by else []
        for peer in withheld:
            self.leave_out(peer, WITHHELD)
        return [*late, *withheld]

    def postpone(self, seconds: float) -> None:
        """Moves all deadlines."""
        self._clock.began += seconds
        for part in self.parts.values():
            part.progress_at += seconds

    def deadline(self) -> float:
        """When `tick` must be called next."""
        times = [self._stalls_at(self.parts[peer]) for peer in self._awaited_trusted()]
        times.append(self._clock.close_at if self.working else self._clock.fetched_by)
        return min(times)

    def _awaited_trusted(self) -> list[str]:
        """The trusted trainers for which the clock is still waiting."""
        if self._clock.is_set:
            return []
        return [peer for peer in self.working if peer in self._trusted]
