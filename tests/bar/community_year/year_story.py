"""What happens to honest volunteers in a community's year, and what must come of it."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from year_community import DAY_S, FIRST, HOUR_S, Club, seldom_polls
from year_workers import CPUS, Software, Worker

from p2pnet.graph.settings import ALL
from p2pnet.log.jobs import STOPPED
from p2pnet.orchestrator.controller import RETAIN_AGAIN_S
from p2pnet.sim.footprint import table_sizes
from p2pnet.sim.scenario import Report, share

SUSPENDED_MAX, COUNTED_MIN, SLOWER_MAX = 3, 0.85, 1.05
# The first changes only last bits. The second changes results, by mistake.
UPGRADES = Software("2", rules=1), Software("3", rules=2)
_PAUSE_S = 60.0, 1200.0
_ENDLESS = 10_000_000  # steps
_LISTED = 10  # suspensions in a report
_DURING_UPGRADES = "Compatibility._failed"  # has an entry for each outdated member that is online
_NOISE_SHARE, _NOISE_ITEMS = 0.25, 20


@dataclass(frozen=True)
class Calendar:
    """When things happen, in days.

    Attributes:
        week: from the start of one job to that of the next; each has `steps`.
        long_job: its start, and when a governor stops it.
        upgrades: when each is published. Trusted nodes install it within `week` / 7, volunteers
            within `week`.
        faulty: from when to when the orchestrator computes wrongly.
    """

    volunteers: int = 50
    days: float = 365
    week: float = 7
    steps: int = 600
    long_job: tuple[float, float] = 140, 200
    upgrades: tuple[float, ...] = 70, 170
    faulty: tuple[float, float] | None = 160, 161


def pause_every_fourth(club: Club, worker: Worker, takes_s: float) -> None:
    """Interrupts every fourth inner loop of a volunteer, be it its own or a replay."""
    if worker.peer_id not in club.trusted and worker.loops % 4 == 0:
        for_s = club.rng.uniform(*_PAUSE_S)
        club.world.after(club.rng.uniform(0, takes_s), club.pause, worker, for_s)


class Year:
    """One run."""

    def __init__(self, calendar: Calendar, seed: int, check: str = ALL) -> None:
        self._calendar = calendar
        self._check = check
        self._report = Report("a community's year", calendar.volunteers, seed)
        self._suspended, self._longest = Counter[str](), 0  # rounds in a row
        self._chances = Counter[bool]()  # by whether the volunteer was suspended
        self._events = Counter[str]()
        self._sizes: list[Counter[str]] = []
        self._software: dict[str, Software] = {}  # that a volunteer installs at its next start

    def play(self) -> Report:
        """Runs and evaluates it."""
        calendar, report = self._calendar, self._report
        with seldom_polls():
            club = self._club = Club(report.seed, (0.0, 12 * HOUR_S, -12 * HOUR_S), self._check)
            club.on_event = self._event
            club.on_loop = lambda worker, takes_s: pause_every_fourth(club, worker, takes_s)
            self._schedule()
            for week in range(math.ceil(calendar.days / calendar.week)):
                self._week(week * calendar.week)
        self._evaluate()
        return report

    # What happens

    def _schedule(self) -> None:
        club, calendar, world = self._club, self._calendar, self._club.world
        self._volunteers = [
            club.add(1 + 9 * number / (calendar.volunteers - 1), CPUS[number % 3])
            for number in range(calendar.volunteers)
        ]
        for worker in self._volunteers:
            hours = club.rng.uniform(4, 16)
            world.at(club.rng.uniform(0, DAY_S), self._switch_on, worker, hours * HOUR_S)
        for day, software in zip(calendar.upgrades, UPGRADES, strict=False):
            for turn, peer in enumerate(club.trusted):
                at = (day + turn / 3 * calendar.week / 7) * DAY_S + HOUR_S
                world.at(at, self._upgrade, club.workers[peer], software)
            for worker in self._volunteers:
                at = (day + club.rng.uniform(0, calendar.week)) * DAY_S
                world.at(at, self._software.__setitem__, worker.peer_id, software)
        world.at(calendar.long_job[1] * DAY_S, club.end_job, STOPPED)
        if calendar.faulty:
            world.at(calendar.faulty[0] * DAY_S, self._break, calendar.faulty[1] * DAY_S)

    def _switch_on(self, worker: Worker, for_s: float) -> None:
        club = self._club
        worker.software = self._software.get(worker.peer_id, FIRST)
        club.switch_on(worker)
        club.world.after(for_s, club.switch_off, worker)
        club.world.after(DAY_S + club.rng.uniform(-1, 1) * HOUR_S, self._switch_on, worker, for_s)

    def _upgrade(self, node: Worker, software: Software) -> None:
        self._club.switch_off(node)
        node.software = software
        self._club.world.after(60.0, self._club.switch_on, node)

    def _break(self, until: float) -> None:
        """At first its errors repeat, as those of a bad multiplier; then they are random."""
        club = self._club
        node, half = club.workers[club.orchestrator], (club.world.now + until) / 2
        node.error = lambda: b"wrong" if club.world.now < half else club.rng.randbytes(8)
        club.world.at(until, setattr, node, "error", bytes)

    def _week(self, day: float) -> None:
        club, calendar, (long_from, long_to) = self._club, self._calendar, self._calendar.long_job
        club.world.run_for(60.0)
        if not long_from < day < long_to:
            self._report.expect(not club.is_training, f"a job has not ended by day {day:g}")
            if not club.is_training:
                club.begin_job(_ENDLESS if day == long_from else calendar.steps)
                self._events["jobs"] += 1
                club.world.run_for(60.0)
        sizes, end = Counter[str](), min(calendar.days, day + calendar.week) * DAY_S
        was_idle = False
        while end - club.world.now > 1e-6:
            if not (was_idle or club.is_training):  # a job's last `Retain` is not idle traffic
                club.world.run_for(RETAIN_AGAIN_S)
            was_idle, before = not club.is_training, club.counts["bytes"]
            club.world.run_for(min(end - club.world.now, DAY_S / 4))
            sizes |= table_sizes(club.core, club.verifiers[club.orchestrator].standings.table)
            sizes |= {"the log, kB": club.log.size_bytes // 1000}
            sizes |= {"idle traffic, bytes": was_idle * (club.counts["bytes"] - before)}
        self._sizes.append(sizes)

    # What comes of it

    def _event(self, event: str, fields: Mapping[str, Any]) -> None:
        self._events[event] += 1
        if event == "round_begun":
            self._count_suspended()
        elif event == "condemned" and self._events[event] == 1:
            day = self._club.world.now / DAY_S
            self._report.failures.append(f"an honest node is quarantined, first on day {day:.1f}")

    def _count_suspended(self) -> None:
        """A volunteer is suspended if it could train, has no work, and may not get any.

        Nobody could verify it while it computes by other rules than a trusted node.
        """
        club = self._club
        training: Any = club.core.training
        rules = {club.workers[peer].software.rules for peer in club.trusted}
        for worker in self._volunteers:
            peer = worker.peer_id
            if not worker.is_on or worker.is_paused or rules != {worker.software.rules}:
                continue
            if training._scheduler._can_train(peer):
                self._suspended[peer] = 0
            elif worker.is_loaded and not worker.is_computing:
                self._suspended[peer] += 1
                self._longest = max(self._longest, self._suspended[peer])
                if self._suspended[peer] == SUSPENDED_MAX + 1:
                    self._note_suspension(worker)
            self._chances[bool(self._suspended[peer])] += 1

    def _note_suspension(self, worker: Worker) -> None:
        self._events["long suspensions"] += 1
        if self._events["long suspensions"] <= _LISTED:
            rows = self._club.core.training.volunteers_status().peers
            why = next((row.why for row in rows if row.peer_id == worker.peer_id), "")
            day = self._club.world.now / DAY_S
            self._report.failures.append(
                f"an honest node of speed {worker.speed:.1f} is suspended for over {SUSPENDED_MAX} "
                f"rounds on day {day:.1f}: {why}"
            )

    def _evaluate(self) -> None:
        report, counts, events = self._report, self._club.counts, self._events
        counted = share(counts["counted samples"], counts["samples"])
        report.figures = {
            "jobs": events["jobs"],
            "rounds": events["round_begun"],
            "commits": events["committed"],
            "samples that count": counts["counted samples"],
            "share of finished updates": counted,
            "of finished replays": share(counts["counted replays"], counts["replays"]),
            "quarantines": events["condemned"],
            "longest suspension, rounds": self._longest,
            "suspensions over the limit": events["long suspensions"],
            "share of rounds suspended": share(self._chances[True], self._chances.total()),
            "events": counts["events"],
        }
        report.expect(counted >= COUNTED_MIN, f"only {counted:.0%} of the finished work counts")
        half = len(self._sizes) // 2
        early, late = _peaks(self._sizes[:half]), _peaks(self._sizes[half:])
        for name in sorted(late.keys() - {_DURING_UPGRADES}):
            report.expect(
                late[name] <= (1 + _NOISE_SHARE) * early[name] + _NOISE_ITEMS,
                f"{name} grows: from {early[name]} to {late[name]}",
            )
        for name in ("the log, kB", "idle traffic, bytes"):
            report.figures[f"{name}, in each half"] = f"{early[name]}, {late[name]}"


def _peaks(sizes: Sequence[Counter[str]]) -> Counter[str]:
    peaks = Counter[str]()
    for each in sizes:
        peaks |= each
    return peaks


def job_seconds(speeds: Sequence[float], steps: int, seed: int, *, last_pauses: bool) -> float:
    """How long a job takes with volunteers of these speeds, which are always on."""
    with seldom_polls():
        club = Club(seed)
        volunteers = [club.add(speed, CPUS[at % 3]) for at, speed in enumerate(speeds)]
        if last_pauses:
            club.on_loop = lambda worker, takes_s: (
                pause_every_fourth(club, worker, takes_s) if worker is volunteers[-1] else None
            )
        club.world.run_for(60.0)
        for worker in volunteers:
            club.switch_on(worker)
        club.begin_job(steps)
        club.world.run_for(60.0)
        return club.world.run(lambda: not club.is_training, 365 * DAY_S, every_s=60.0) or math.inf
