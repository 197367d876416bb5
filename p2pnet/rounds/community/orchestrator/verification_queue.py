"""Has volunteers' updates replayed by others, until each has a ruling. Sans-I/O.

An update is accepted if all its verifiers reproduce it. If one gets a different result, a trusted
node replays it as the *referee*, and all results are compared with the referee's. A referee may be
faulty too, so before it blames anybody, a second one is asked.

A verifier that vanishes, pauses or is late never counts as agreeing. A referee takes its place. But
trusted nodes could not keep up with a large community's pauses and slow machines, so while they are
busy, several volunteers substitute for it (`VerificationQueue._replace_dropouts`). If no referee
delivers either, the update is rejected, but its author is not blamed.
"""

from __future__ import annotations

import math
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from p2pnet.graph.attestations import may_compare
from p2pnet.rounds.community.orchestrator.results import Result
from p2pnet.rounds.community.orchestrator.verification_task import (
    FALSE,
    UNDECIDED,
    Kind,
    Outcome,
    Ruling,
    Stability,
    Task,
)
from p2pnet.rounds.community.orchestrator.verifier_draw import Backlogs, VerifierDraw

# How many substitutes must agree in place of one verifier, by the least share of the pool that is
# fast enough. Accomplices agree without computing, so they are always fast enough: the smaller that
# share is, the likelier a substitute is to be one.
SUBSTITUTES = {0.8: 2, 0.65: 3}
REDRAWS_MAX = 4  # in one task, after which a referee steps in
REFEREE_QUEUE_MAX = 2  # a referee with this many replays to do counts as busy
RELIEF_GAIN_MIN = 1.25  # how much sooner a referee must finish a replay to take it over
REPLAY_PATIENCE = 2.0  # a slow verifier gets this multiple of its expected time


@dataclass(frozen=True, slots=True)
class DroppedOut:
    """A verifier has not delivered its replay in time. `is_gone`: it has paused or is offline."""

    peer: str
    is_gone: bool = False


class VerificationQueue:
    """One network's open verification tasks.

    Args:
        referees: the peers that may settle a dispute.
        rng: no other peer may be able to predict it.
        referee_s: the time that a referee gets for a micro-batch, besides a task's `patience_s`.
        pool: returns the peers among which substitutes are drawn.
        replay_s: returns a peer's expected time for a replay: 0 if unknown, infinite if it cannot.
        agrees: returns whether a referee's build is known to agree with that of a result.
        invitation_of: returns the invitation in which a peer has its seat, or "".
        is_registered: returns whether a governor vouches for a peer.
        can_reproduce: returns whether a ready referee's precision suits an update.
    """

    def __init__(
        self,
        referees: Collection[str],
        rng: random.Random,
        referee_s: float,
        pool: Callable[[], Collection[str]] = tuple,
        replay_s: Callable[[str, Task], float] = lambda peer, task: 0.0,
        agrees: Callable[[str, Result], bool] = lambda peer, result: True,
        invitation_of: Callable[[str], str] = lambda peer: "",
        is_registered: Callable[[str], bool] = lambda peer: False,
        can_reproduce: Callable[[str, Result], bool] = lambda peer, update: True,
    ) -> None:
        self._tasks: list[Task] = []
        self._referees = referees
        self._rng = rng
        self._referee_s = referee_s
        self._pool = pool
        self._replay_s = replay_s
        self._agrees = agrees
        self._can_reproduce = can_reproduce
        self._draw = VerifierDraw(referees, rng, replay_s, invitation_of, is_registered)
        self._trial_samples_max = math.inf
        self._trial_samples = Counter[str]()  # by referee, since `allow_trials`

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        for task in self._tasks:
            task.check()
            assert all(peer in self._referees for peer in (task.referee, task.second) if peer)
            assert len(task.replaced) <= REDRAWS_MAX

    # Opening tasks

    def open(self, task: Task) -> None:
        """Opens a task without drawing verifiers. Unless it names its own, a referee decides it."""
        self._tasks.append(task)

    def draw(
        self, tasks: Sequence[Task], pool: Collection[str], count: int, now: float = 0.0
    ) -> None:
        """Opens a round's tasks, and draws `count` verifiers from the pool for each."""
        self._draw.assign(tasks, pool, count, self._backlogs(now))
        self._tasks += tasks

    def relieve_last_verifiers(self, now: float) -> None:
        """Gives referees the replays that they would end much sooner, the latest first.

        Only referees take over, so accomplices gain nothing by being fast. Call it after the job's
        last draw, since nobody could relieve a referee of what further draws give it.
        """
        backlogs = self._backlogs(now)

        def verifiers_s(task: Task) -> float:
            return max(sum(backlogs[peer]) for peer in task.verifiers)

        waiting = [
            task
            for task in self._tasks
            if task.kind is Kind.REQUIRED and task.verifiers
            if not (task.began or task.referee or task.unable or task.dropped or task.replaced)
        ]
        for task in sorted(waiting, key=verifiers_s, reverse=True):
            ends_s = {peer: self._draw.ends_in_s(peer, task, backlogs) for peer in self._referees}
            referee = min(sorted(ends_s), key=ends_s.__getitem__, default="")
            if referee and RELIEF_GAIN_MIN * ends_s[referee] < verifiers_s(task):
                task.referee, task.verifiers = referee, ()
                backlogs = self._backlogs(now)

    def clear(self) -> None:
        """Drops all tasks without a ruling."""
        self._tasks.clear()
        self.allow_trials(math.inf)

    # Questions about the open tasks

    def __iter__(self) -> Iterator[Task]:
        return iter(self._tasks)

    @property
    def is_empty(self) -> bool:
        """Whether all tasks have had their ruling."""
        return not self._tasks

    def blocks_commit(self, after: int, updates: Collection[Result]) -> bool:
        """Whether the round that starts at a step, and has these updates, must await a ruling."""
        authors = {update.peer for update in updates}
        for task in self._tasks:
            if task.kind in (Kind.TRIAL, Kind.SPOT_CHECK):
                continue
            # While two trusted nodes check each other, the own update of either may be wrong.
            if task.second and authors & {task.referee, task.second}:
                return True
            if task.after > after:
                continue
            if task.kind is Kind.REQUIRED or task.was_disputed:
                return True
            # A sampled task lets its own round pass, but not the next, so that none piles up.
            if task.update not in updates:
                return True
        return False

    def is_awaiting_ruling(self, updates: Container[Result]) -> bool:
        """Whether any of these updates may not count before its ruling."""
        return any(task.kind is Kind.REQUIRED and task.update in updates for task in self._tasks)

    def is_disputed(self, update: Result) -> bool:
        """Whether an update's replays have differed, and the ruling is still outstanding."""
        return any(task.update is update and task.is_disputed for task in self._tasks)

    def has_trial_of(self, peer: str) -> bool:
        """Whether a peer's trial awaits its ruling."""
        return any(task.kind is Kind.TRIAL and task.update.peer == peer for task in self._tasks)

    def is_busy(self, peer: str) -> bool:
        """Whether a peer has a replay to do."""
        return any(task.awaits(peer) for task in self._tasks)

    def busy_peers(self) -> set[str]:
        """The peers that have a replay to do."""
        return {peer for task in self._tasks for peer in task.awaited}

    def result_holders(self) -> set[str]:
        """The peers whose pseudo-gradients the aggregator may still have to fetch."""
        return {peer for task in self._tasks for peer in (task.update.peer, *task.results)}

    def starting_weights(self) -> list[bytes]:
        """The digests of the weights that the replays start from."""
        return [task.update.report.start_digest for task in self._tasks]

    # Replays and comparisons

    def allow_trials(self, samples: float) -> None:
        """Lets each referee replay trials of so many samples ahead of a new round's work.

        It replays the others when it is idle, so that many newcomers hold up a round no longer than
        a few do.
        """
        self._trial_samples_max = samples
        self._trial_samples.clear()

    def has_urgent_trial(self, referee: str) -> bool:
        """Whether a referee will decide a trial before it does any other work."""
        trials = (task for task in self._tasks if task.kind is Kind.TRIAL)
        return any(
            task.referee == referee and not self._is_deferred(task, referee) for task in trials
        )

    def _is_deferred(self, task: Task, peer: str) -> bool:
        is_new_trial = task.kind is Kind.TRIAL and peer not in task.due
        return is_new_trial and self._trial_samples[peer] >= self._trial_samples_max

    def task_for(self, peer: str, now: float, *, is_trainer: bool = False) -> Task | None:
        """The task that a peer should replay now, if any. Its time starts with the first call.

        Args:
            is_trainer: a round is waiting for the peer's own update.
        """

        def order(task: Task) -> tuple[bool, bool, bool]:
            has_begun = peer in task.due
            # A machine is idle until its trial or its spot check is decided.
            is_urgent = task.kind in (Kind.TRIAL, Kind.SPOT_CHECK) or task.is_first
            return not has_begun, self._is_deferred(task, peer), not is_urgent

        task = min((task for task in self._tasks if task.awaits(peer)), key=order, default=None)
        if task is None or (is_trainer and self._is_deferred(task, peer)):
            return None
        if task.kind is Kind.TRIAL and peer not in task.began:
            self._trial_samples[peer] += task.update.samples
        task.began.setdefault(peer, now)
        task.due.setdefault(peer, now + self._patience_s(task, peer))
        return task

    def busy_s(self, task: Task, peer: str, now: float) -> float:
        """For how long a peer has been working on a replay."""
        return now - task.began.get(peer, now)

    def resumed(self, peer: str, since: float, now: float) -> None:
        """Notes that a peer only now begins the replays that it was told of since some time."""
        for task in self._tasks:
            if task.began.get(peer, -math.inf) >= since:
                task.began[peer] = now

    def progressed(self, task: Task, peer: str, micro_batches: int, now: float) -> None:
        """Takes the progress of a replay. A trusted node is late only if it makes none.

        A volunteer could invent its progress, and is replaced anyway if it holds up the others.
        """
        if peer in self._referees and micro_batches != task.micro_batches.get(peer, 0):
            task.micro_batches[peer] = micro_batches
            self._restart_deadline(task, peer, now)

    def replayed(self, task: Task, result: Result, now: float) -> None:
        """Takes the result of a replay, and starts the time for comparing it."""
        if result.peer in task.awaited:
            task.results[result.peer] = result
            self._restart_deadline(task, result.peer, now)
            if result.peer == task.second:
                task.due[task.referee] = task.due[task.second]

    def tested(self, task: Task, *, is_unstable: bool) -> None:
        """Takes the outcome of a referee's test of stability."""
        task.stability = Stability.UNSTABLE if is_unstable else Stability.STABLE

    def failed(self, task: Task, peer: str) -> None:
        """Notes that a peer cannot do a replay, which is the same as being late."""
        if peer in task.awaited:
            task.due[peer] = -math.inf

    def excuse(self, peer: str) -> None:
        """Has a verifier replaced in the tasks that it has not begun, since it is too slow."""
        for task in self._tasks:
            if peer in task.verifiers and peer not in (*task.began, *task.unable):
                task.unable = (*task.unable, peer)

    def comparisons(self) -> list[tuple[Task, Result, Result]]:
        """The results that the aggregator should compare, each with its task and its reference."""
        return [(task, *pair) for task in self._tasks for pair in task.pairs_with(None)]

    def compared(self, task: Task, result: Result, reference: Result, outcome: Outcome) -> None:
        """Takes the outcome of one of the `comparisons`."""
        task.outcomes[result.peer, reference.peer] = outcome

    # Time

    def deadline(self) -> float:
        """When `advance` must be called next."""
        times = (task.due.get(peer, math.inf) for task in self._tasks for peer in task.outstanding)
        return min(times, default=math.inf)

    def postpone(self, seconds: float) -> None:
        """Moves all deadlines."""
        for task in self._tasks:
            task.began = {peer: at + seconds for peer, at in task.began.items()}
            task.due = {peer: at + seconds for peer, at in task.due.items()}

    def advance(self, ready: Mapping[str, str], now: float) -> list[Ruling | DroppedOut]:
        """Replaces the peers that have dropped out, and closes the tasks that are decided.

        `ready` has the peers that can replay now, with their fingerprints.
        """
        effects: list[Ruling | DroppedOut] = []
        for task in list(self._tasks):
            if task.kind is Kind.SPOT_CHECK:
                ruling = self._decide_spot_check(task, now)
            else:
                effects += self._replace_dropouts(task, ready, now)
                ruling = self._decide(task, ready, now)
            if ruling is not None:
                self._tasks.remove(task)
                effects.append(ruling)
        return effects

    def _patience_s(self, task: Task, peer: str) -> float:
        if peer in self._referees:
            return task.patience_s + self._referee_s
        expected_s = self._replay_s(peer, task)
        if expected_s > task.limit_s:
            return task.patience_s
        return max(task.patience_s, REPLAY_PATIENCE * expected_s)

    def _restart_deadline(self, task: Task, peer: str, now: float) -> None:
        task.due[peer] = now + self._patience_s(task, peer)

    def _backlogs(self, now: float) -> Backlogs:
        backlogs = defaultdict[str, list[float]](list)
        for task in self._tasks:
            for peer in task.awaited:
                if peer not in task.unable:
                    left_s = self._replay_s(peer, task) - self.busy_s(task, peer, now)
                    backlogs[peer].append(max(0.0, left_s))
        return backlogs

    # Verifiers that drop out

    def _replace_dropouts(
        self, task: Task, ready: Mapping[str, str], now: float
    ) -> list[DroppedOut]:
        """Gives up on the peers that are gone, late or too slow, or withhold their results.

        Returns those that had been told of their replay, which will sit out a round or more.
        """
        dropouts = []
        missing = (result.peer for result, _ in task.pairs_with(Outcome.MISSING))
        withholding = [peer for peer in missing if peer in task.verifiers]
        for peer in dict.fromkeys((*task.outstanding, *withholding)):
            if peer == task.referee:
                continue  # `_decide` replaces a referee
            is_late = now >= task.due.get(peer, math.inf)
            is_absent = peer not in task.results and (peer not in ready or peer in task.unable)
            if not (is_late or is_absent or peer in withholding):
                continue
            if peer == task.second:
                # Another trusted node is asked if there is one. Otherwise the referee rules alone.
                task.dropped[peer] = None
                task.second = ""
                self._restart_deadline(task, task.referee, now)
                continue
            if peer in task.began:
                dropouts.append(DroppedOut(peer, is_gone=peer not in ready))
            if self._draw_substitutes(task, peer, ready, now):
                continue
            if peer in self._referees:
                # It was too slow as a verifier, but may be the only referee, so it is not dropped.
                # Picked while the task has verifiers, so that load decides, and not rounding.
                task.referee = task.referee or self._pick_referee(task, task.update, ready, now)
                task.verifiers = task.unable = ()
                break
            task.dropped[peer] = None  # from now on, `Task.needs_referee` is true
        return dropouts

    def _draw_substitutes(self, task: Task, gone: str, ready: Container[str], now: float) -> bool:
        """Replaces a verifier by other volunteers. Returns False if a referee should step in."""
        if task.referee or task.needs_referee:
            return False
        if len(task.replaced) >= REDRAWS_MAX:
            return False
        backlogs = self._backlogs(now)
        for referee in self._referees:
            is_free = referee in ready and len(backlogs[referee]) < REFEREE_QUEUE_MAX
            if is_free and self._draw.is_able(referee, task, backlogs):
                return False

        excluded = {task.update.peer, *task.verifiers, *task.replaced, *self._referees}
        others = sorted(set(self._pool()) - excluded)
        able = [peer for peer in others if self._draw.is_able(peer, task, backlogs)]
        safe_counts = [
            count
            for share, count in SUBSTITUTES.items()
            if len(able) >= max(count, share * len(others))
        ]
        if not safe_counts:
            return False
        was_substitute = any(gone in substitutes for substitutes in task.replaced.values())
        task.replaced[gone] = self._rng.sample(able, 1 if was_substitute else min(safe_counts))
        remaining = (peer for peer in task.verifiers if peer != gone)
        task.verifiers = (*remaining, *task.replaced[gone])
        return True

    # Rulings

    def _decide(self, task: Task, ready: Mapping[str, str], now: float) -> Ruling | None:
        """Returns a task's ruling, or None after appointing whoever it must wait for."""
        if task.referee in task.results:
            return self._decide_by_referee(task, ready, now)
        if not task.referee and not task.needs_referee:
            if task.outstanding:
                return None
            return Ruling(task)  # accepted: all verifiers have reproduced the update
        if now >= task.due.get(task.referee, math.inf):
            task.dropped[task.referee] = None
        if task.referee not in ready or task.referee in task.dropped:  # or there is none yet
            task.due.pop(task.referee, None)
            others = {peer: ready[peer] for peer in ready if peer not in task.dropped}
            task.referee = self._pick_referee(task, task.update, others, now)
        return None if task.referee else Ruling(task, UNDECIDED)

    def _decide_by_referee(self, task: Task, ready: Mapping[str, str], now: float) -> Ruling | None:
        """Rules by the referee's result, once the two checks are done that precede any blame."""
        if task.second in task.awaited:
            return None
        is_testing = task.stability is Stability.TESTING
        has_left_test = is_testing and task.referee not in ready
        is_late = now >= task.due[task.referee] or has_left_test
        if task.outstanding and not is_late:
            return None
        if task.outvoted == task.referee:
            task.referee, task.second = task.second, task.referee
        ruling = task.referee_ruling()

        # 1. The referee may be the one that is wrong.
        if ruling.wrong and not task.second and not is_testing:
            others = {peer: ready[peer] for peer in ready if self._may_be_second(peer, task)}
            task.second = self._pick_referee(task, ruling.wrong[0], others, now)
            if task.second:
                return None

        # 2. The job may be so unstable that honest machines disagree.
        may_be_rounding = bool(ruling.unproven)
        if ruling.outvoted:
            first, second = task.referee_results
            may_be_rounding |= not first.is_computed_like(second)
        if is_testing:  # the referee has not finished that test, so rounding remains an excuse
            return replace(ruling, unproven=(), outvoted="")
        if may_be_rounding and task.stability is Stability.UNTESTED:
            task.stability = Stability.TESTING
            self._restart_deadline(task, task.referee, now)
            return None
        return ruling

    def _decide_spot_check(self, task: Task, now: float) -> Ruling | None:
        (peer,) = task.verifiers
        outcome = task.outcome(task.results[peer], task.update) if peer in task.results else None
        if outcome is Outcome.NEAR:
            return Ruling(task)
        if outcome is Outcome.FAR:
            return Ruling(task, FALSE)
        if outcome is not None or now >= task.due[peer]:
            return Ruling(task, UNDECIDED)
        return None

    def _may_be_second(self, peer: str, task: Task) -> bool:
        """Whether a peer could give a second opinion."""
        return (
            peer in self._referees
            and peer != task.referee
            and peer not in task.dropped
            and self._replay_s(peer, task) < math.inf
        )

    def _pick_referee(
        self, task: Task, result: Result, ready: Mapping[str, str], now: float
    ) -> str:
        """Picks the least busy referee for a result; "" if none is ready.

        If blame is likely, it matters more that the referee computes like the result's author,
        since only then does a difference prove anything.
        """
        backlogs = self._backlogs(now)
        is_blame_likely = task.is_disputed or not task.verifiers

        def rank(peer: str) -> tuple[object, ...]:
            has_other_build = not self._agrees(peer, result)
            is_incomparable = not may_compare((ready[peer], result.fingerprint))
            has_other_rounding = ready[peer] != result.fingerprint
            differences = has_other_build, is_incomparable, has_other_rounding
            load = self._draw.ends_in_s(peer, task, backlogs), len(backlogs[peer])
            if is_blame_likely:
                return differences, load
            return is_incomparable, load, differences

        referees = (peer for peer in ready if peer in self._referees)
        suitable = (peer for peer in referees if self._can_reproduce(peer, task.update))
        return min(suitable, key=rank, default="")
