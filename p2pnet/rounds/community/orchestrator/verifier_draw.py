"""Draws the verifiers of a round's updates. Sans-I/O.

How many an update gets is decided by the charter; see `trust.verifiers_per_update`.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

from p2pnet.rounds.community.orchestrator.verification_task import Task

TIMELY_REPLAY = 1.25  # of the author's own time, for a registered machine's update

Backlogs = Mapping[str, list[float]]  # by peer, the seconds that each of its replays still needs


def draw_verifiers(
    authors: Sequence[str], pool: Collection[str], count: int, rng: random.Random
) -> dict[str, tuple[str, ...]]:
    """Draws up to `count` verifiers for each author: its successors in a random ring.

    So each author's verifiers are a uniform sample of the others, and the work is spread evenly.
    Choosing idle peers instead would favour accomplices, who agree without computing.
    """
    ring = sorted({*authors, *pool})
    rng.shuffle(ring)
    positions = {peer: index for index, peer in enumerate(ring)}
    drawn, eligible = {}, frozenset(pool)
    for author in authors:
        others = (ring[(positions[author] + ahead) % len(ring)] for ahead in range(1, len(ring)))
        drawn[author] = tuple(islice(filter(eligible.__contains__, others), count))
    return drawn


@dataclass(frozen=True, slots=True)
class VerifierDraw:
    """The draw and its exceptions. The arguments are those of `VerificationQueue`."""

    _referees: Collection[str]
    _rng: random.Random
    _replay_s: Callable[[str, Task], float]
    _invitation_of: Callable[[str], str]
    _is_registered: Callable[[str], bool]

    def assign(
        self, tasks: Sequence[Task], pool: Collection[str], count: int, backlogs: Backlogs
    ) -> None:
        """Gives each task `count` verifiers or a referee, and adds their work to `backlogs`."""
        uniform = draw_verifiers([task.update.peer for task in tasks], pool, count, self._rng)
        drawn = uniform | self._redraw_outside_invitations(tasks, uniform, pool, backlogs)
        for task in tasks:
            verifiers = uniform[task.update.peer]
            # However slow the referees are, they keep their random part of everybody's updates.
            if not any(peer in self._referees for peer in verifiers):
                verifiers = self._redraw_if_slow(task, drawn, pool, backlogs)
            able = [peer for peer in verifiers if self.is_able(peer, task, backlogs)]
            # A referee that is drawn verifies alone. If the pool is too small, `advance` picks one.
            task.referee = next((peer for peer in able if peer in self._referees), "")
            if not task.referee and len(verifiers) == count:
                task.verifiers = verifiers
                task.unable = tuple(peer for peer in verifiers if peer not in able)
            for peer in task.awaited:
                if peer in able:
                    backlogs[peer].append(self._replay_s(peer, task))

    def is_able(self, peer: str, task: Task, backlogs: Backlogs) -> bool:
        """Whether a peer can be expected to finish a replay in time, after its other ones."""
        total_s = self.ends_in_s(peer, task, backlogs)
        return total_s < math.inf and total_s <= task.limit_s

    def ends_in_s(self, peer: str, task: Task, backlogs: Backlogs) -> float:
        """How soon a peer would finish a replay, after its other ones."""
        return sum(backlogs.get(peer, ())) + self._replay_s(peer, task)

    def _redraw_if_slow(
        self,
        task: Task,
        drawn: Mapping[str, tuple[str, ...]],
        pool: Collection[str],
        backlogs: Backlogs,
    ) -> tuple[str, ...]:
        """Returns a task's verifiers. A registered author's should be about as fast as it is.

        Since that favours accomplices, only registered machines take the place of the drawn ones.
        """
        author = task.update.peer
        if not self._is_registered(author):
            return drawn[author]
        timely_s = TIMELY_REPLAY * self._replay_s(author, task)
        timely = {peer for peer in pool if self.ends_in_s(peer, task, backlogs) <= timely_s}
        kept = [peer for peer in drawn[author] if peer in timely]
        spare = sorted(filter(self._is_registered, timely.difference([author], *drawn.values())))
        missing = len(drawn[author]) - len(kept)
        if missing > len(spare):
            return drawn[author]
        return (*kept, *self._rng.sample(spare, missing))

    def _redraw_outside_invitations(
        self,
        tasks: Sequence[Task],
        drawn: Mapping[str, tuple[str, ...]],
        pool: Collection[str],
        backlogs: Backlogs,
    ) -> dict[str, tuple[str, ...]]:
        """Returns new verifiers for the authors that only their own invitation would verify.

        Each gets one of the outsiders that were not drawn, unless that is still replaying. So
        nobody's work piles up, and the draw for all other authors stays uniform.
        """
        inside = [task for task in tasks if self._stays_inside(task, drawn[task.update.peer])]
        self._rng.shuffle(inside)  # no author can count on coming last
        spare = sorted(set(pool).difference(*drawn.values()))
        redrawn = {}
        for task in inside:
            author = task.update.peer
            outsiders = [peer for peer in spare if not self._stays_inside(task, (peer,))]
            if not outsiders:
                continue
            # Drawing only among the able would favour accomplices, who are never too slow.
            outsider = self._rng.choice(outsiders)
            if not backlogs.get(outsider) and self.is_able(outsider, task, backlogs):
                spare.remove(outsider)
                redrawn[author] = (outsider, *drawn[author][1:])
        return redrawn

    def _stays_inside(self, task: Task, verifiers: Sequence[str]) -> bool:
        """Whether a task's author and all these verifiers have seats of the same invitation."""
        invitation = self._invitation_of(task.update.peer)
        return bool(invitation) and {*map(self._invitation_of, verifiers)} == {invitation}
