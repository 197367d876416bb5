"""Seeded random fault injection. Sans-I/O.

Each seed first selects which kinds of fault occur, and then their times: runs that each omit some
kinds find more bugs than runs with all of them (Groce et al., "Swarm testing", ISSTA 2012).
"""

from __future__ import annotations

import random
from collections.abc import Callable

from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.machine import Clock
from p2pnet.testing.environment.scheduler import Scheduler
from p2pnet.testing.environment.world import Machine, World

_CLOCK_OFFSET_S = 3000.0  # two such clocks differ by less than the skew that DHT records tolerate
_DRIFT = 0.02
_PAUSE_S_MAX = 8.0
_CUT_S_MAX = 8.0


def random_links(rng: random.Random) -> Links:
    """Links with random latency, and possibly loss, duplication and reordering."""
    links = Links(near_s=0.0005, far_s=10 ** rng.uniform(-3.0, -0.7), jitter=rng.uniform(0, 1))
    if rng.random() < 0.5:
        links.loss = rng.uniform(0.0, 0.1)
    if rng.random() < 0.5:
        links.duplication = rng.uniform(0.0, 0.2)
    if rng.random() < 0.5:
        links.reordering = rng.uniform(0.0, 0.2)
    return links


def random_world(seed: int, what: str) -> tuple[World, random.Random]:
    """A world with random links, and a generator for the scenario named `what`."""
    rng = Scheduler(seed).rng_of(what)
    return World(seed, random_links(rng)), rng


def random_clock(rng: random.Random, *, wrong: bool) -> Clock:
    """A correct clock, or one that is up to an hour off and up to 2 % fast or slow."""
    if not wrong:
        return Clock()
    offset_s = rng.uniform(-_CLOCK_OFFSET_S, _CLOCK_OFFSET_S)
    return Clock(offset_s=offset_s, drift=rng.uniform(-_DRIFT, _DRIFT))


class Faults:
    """Injects random faults into the links, and into the machines that exist when it is created.

    With `keep_disks`, restarts never lose the disk. `log` lists (time, description) pairs.
    """

    def __init__(self, world: World, *, keep_disks: bool = False) -> None:
        self._world = world
        self._machines = list(world.machines)
        self._rng = world.rng_of("faults")
        self._keep_disks = keep_disks
        kinds: list[Callable[[], str]] = [
            self._kill,
            self._vanish,
            self._pause,
            self._starve,
            self._restart,
            self._cut,
            self._isolate,
            self._split,
            self._worsen,
            self._jump_clock,
        ]
        self._kinds = self._rng.sample(kinds, self._rng.randint(2, len(kinds)))
        self.log: list[tuple[float, str]] = []

    def inject(self) -> None:
        """Injects one fault of a kind that this seed has selected."""
        what = self._rng.choice(self._kinds)()
        self.log.append((self._world.now, what))

    def stop_all(self, *, restart: bool = False) -> None:
        """Ends all faults, and resumes paused machines. With `restart`, dead ones restart too."""
        self._world.links.perfect()
        for machine in self._machines:
            machine.resume()
        self.log.append((self._world.now, "all faults end"))
        for machine in self._machines:
            if restart and not machine.alive:
                machine.restart()

    def _random_machine(self) -> Machine:
        return self._rng.choice(self._machines)

    def _kill(self) -> str:
        machine = self._random_machine()
        machine.kill()
        return f"kill {machine.number}"

    def _vanish(self) -> str:
        machine = self._random_machine()
        machine.vanish()
        return f"power off {machine.number}"

    def _pause(self) -> str:
        machine, lasts_s = self._random_machine(), self._rng.uniform(0.3, _PAUSE_S_MAX)
        machine.pause()
        self._world.after(lasts_s, machine.resume)
        return f"pause {machine.number} for {lasts_s:.1f} s"

    def _starve(self) -> str:
        machine = self._random_machine()
        machine.starve(off_s=self._rng.uniform(0.3, 1.5), on_s=self._rng.uniform(0.1, 1), times=3)
        return f"starve {machine.number}"

    def _restart(self) -> str:
        machine, keep = self._random_machine(), self._rng.random() < 0.5 or self._keep_disks
        machine.restart(keep_disk=keep)
        return f"restart {machine.number} {'with' if keep else 'without'} its disk"

    def _cut(self) -> str:
        one, other = self._rng.sample(self._machines, 2)
        both = self._rng.random() < 0.5
        self._world.links.cut(one, other, both_ways=both)
        self._world.after(self._cut_duration_s(), self._world.links.repair, one, other)
        return f"cut {one.number} {'<->' if both else '->'} {other.number}"

    def _isolate(self) -> str:
        """Isolates a machine in one direction: it either cannot send or cannot receive."""
        one, mute = self._random_machine(), self._rng.random() < 0.5
        lasts_s = self._cut_duration_s()
        for other in self._machines:
            if other is not one:
                ends = (one, other) if mute else (other, one)
                self._world.links.cut(*ends)
                self._world.after(lasts_s, self._world.links.repair, one, other)
        return f"{one.number} {'cannot send' if mute else 'cannot receive'}"

    def _split(self) -> str:
        sides = self._rng.randint(2, 3)
        groups: list[list[Machine]] = [[] for _ in range(sides)]
        for machine in self._machines:
            self._rng.choice(groups).append(machine)
        self._world.links.split(*groups)
        self._world.after(self._cut_duration_s(), self._world.links.split)
        return "split into " + " | ".join(str([m.number for m in group]) for group in groups)

    def _worsen(self) -> str:
        one, other = self._rng.sample(self._machines, 2)
        loss = self._rng.uniform(0.2, 0.9)
        self._world.links.set_loss(one, other, loss)
        return f"lose {loss:.0%} {one.number} -> {other.number}"

    def _jump_clock(self) -> str:
        machine = self._random_machine()
        machine.clock.offset_s = self._rng.uniform(-_CLOCK_OFFSET_S, _CLOCK_OFFSET_S)
        return f"set the wall clock of {machine.number}"

    def _cut_duration_s(self) -> float:
        return self._rng.uniform(0.5, _CUT_S_MAX)
