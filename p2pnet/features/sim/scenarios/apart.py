"""Homes train a network apart, in rounds, while they come and go: how much of it counts? Pure.

Each home has a speed of its own, now and then its owner needs the machine, and it leaves without a
word. The shipped `Round` and `divided` decide who computes how much, and what counts.

Some may lie: they train what they should until others have found them honest, and then send
something else. The shipped `RoundVerification` has others repeat it, and one home, the
orchestrator, stays and finds out who of two is right.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from p2pnet.base.core import Tick
from p2pnet.features.diloco import rounds
from p2pnet.features.diloco.rounds import (
    Checked,
    Commit,
    Failed,
    Finished,
    Fold,
    Folded,
    GiveUp,
    Round,
    Working,
)
from p2pnet.features.diloco.verified_rounds import Case, Finding, RoundVerification, SignedUpdate
from p2pnet.features.sim.environment.world import World
from p2pnet.features.sim.scenario import Report, Scenario, quantile, share
from p2pnet.features.verification.reputation import Arbiter, Reputation
from p2pnet.graph.draft import SOME
from p2pnet.v1 import common_pb2

_NOTICED_S = 12.0  # until the membership knows that a machine has failed
_TOLD_S = 60.0  # between two answers of a home that trains
_RETRY_S = 5.0
_LEAST = 0.9  # of what is computed, that has to count
_HONEST_UNITS = 3  # of a home that lies
_FALSE_MAX, _REPEATED_MAX = 0.03, 0.17  # while nobody knows anybody
_LONGEST = 3.0  # a round, in the time that it would take if all homes were alike and stayed


@dataclass(slots=True)
class _Home:
    """A machine of a volunteer. `life`: how often it has left; what was begun before is lost."""

    name: str
    speed: float  # samples a second
    life: int = 0
    here: bool = True
    known: float = 0.0  # its speed, as its last unit showed it
    sent: int = 0  # the last round whose update others have
    lies: bool = False
    units: int = 0
    repeats: Case | None = None  # what another has trained


class _Swarm:
    """Homes, and the rounds that they train."""

    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        self.world = World(seed)
        self.options = options
        self.homes: dict[str, _Home] = {}
        self.round: Round | None = None
        self.number = 0  # of the round
        self.computed = self.counted = 0.0  # samples
        self.under_way: dict[str, tuple[float, float]] = {}  # since when, and samples a second
        self.lasted_s: list[float] = []
        self.began = 0.0
        self.made: dict[str, float] = {}
        self.repeated = self.updates = 0.0  # samples, and updates that counted
        self.false: dict[tuple[int, str], bool] = {}  # by round and home: whether that counted
        self.condemned: dict[str, None] = {}
        self.checks: RoundVerification | None = None
        rng = self.world.rng_of("homes")
        for number in range(nodes):
            name = self.world.machine().peer_id
            home = self.homes[name] = _Home(name, rng.lognormvariate(0.0, 0.5))
            home.lies = 0 < number <= nodes * options["liars"]
            if options["liars"] and not number:
                judge = Arbiter(Reputation(), me=name)
                self.checks = RoundVerification(SOME, judge, self.world.rng_of("checks").random)
                continue
            self.world.after(rng.expovariate(1 / options["session_s"]), self._leave, name)
        self.usual_s = options["steps"] * options["batch"] / nodes  # at speed 1
        self._begin()

    def _leave(self, name: str) -> None:
        home, rng = self.homes[name], self.world.rng
        home.here, home.life = False, home.life + 1
        self._stop(name)
        self.world.after(_NOTICED_S, self._tell, self.number, Failed(name, "has failed"))
        self.world.after(rng.expovariate(1 / self.options["away_s"]), self._return, name)

    def _return(self, name: str) -> None:
        self.homes[name].here = True
        rate = 1 / self.options["session_s"]
        self.world.after(self.world.rng.expovariate(rate), self._leave, name)

    def _stop(self, name: str) -> None:
        """A home trains no more; what it has done so far may have been in vain."""
        if name in self.under_way:
            since, speed = self.under_way.pop(name)
            self.computed += (self.world.now - since) * speed

    def _begin(self) -> None:
        for name in list(self.under_way):  # they are late
            self._stop(name)
        here = self._here()
        speeds = {it: self.homes[it].known for it in here if self.homes[it].repeats is None}
        if not speeds:
            self.world.after(_RETRY_S, self._begin)
            return
        shares = rounds.divided(int(self.options["batch"]), speeds, most=len(speeds))
        self.number += 1
        self.began = self.world.now
        self.made = {}
        self.round = Round(shares, self.world.now)
        for name, samples in shares.items():
            self._train(self.homes[name], samples)
        self._wake()

    def _train(self, home: _Home, samples: int) -> None:
        steps, rng = int(self.options["steps"]), self.world.rng
        speed = home.speed * rng.uniform(0.8, 1.0)
        if rng.random() < self.options["busy"]:  # its owner needs the machine
            speed /= 4
        takes_s = steps * samples / speed
        self.under_way[home.name] = self.world.now, speed
        point = home.life, self.number
        for at in range(1, int(takes_s / _TOLD_S) + 1):
            done = Working(home.name, int(steps * at * _TOLD_S / takes_s))
            self.world.after(at * _TOLD_S, self._say, home, point, done)
        self.world.after(takes_s, self._finish, home, point, steps * samples, speed)

    def _finish(self, home: _Home, point: tuple[int, int], samples: int, speed: float) -> None:
        if (home.life, self.number) == point:  # else it has left, or is told of the next round
            self._stop(home.name)
            home.known = speed
            self.made[home.name] = samples
            self.world.after(self.options["send_s"], self._send, home, point)
            unsure = self.checks is not None and self._must_wait(home, samples / speed)
            self._say(home, point, Finished(home.name, samples, unsure))
            self._repeat()

    # Checks

    def _here(self) -> dict[str, str]:
        """The homes that take part, and how they round."""
        return {
            it.name: "" for it in self.homes.values() if it.here and it.name not in self.condemned
        }

    def _must_wait(self, home: _Home, took_s: float) -> bool:
        assert self.checks is not None
        home.units += 1
        is_false = home.lies and home.units > _HONEST_UNITS
        if is_false:
            self.false[self.number, home.name] = False
        made = SignedUpdate(home.name, b"false" if is_false else b"right", "", common_pb2.Signed())
        return self.checks.made(made, self.number, took_s, self._here())

    def _repeat(self) -> None:
        """Whoever is done repeats what it is asked to."""
        if self.checks is None:
            return
        now = self.world.now
        for found in self.checks.without(self._here(), now):
            self._found(found)
        for name in self._here():
            home = self.homes[name]
            if name in self.under_way or home.repeats in self.checks.cases:
                continue
            home.repeats = self.checks.asked(name, now)
            if home.repeats is not None:
                takes_s = (
                    home.repeats.takes_s * self.homes[home.repeats.made.peer].speed / home.speed
                )
                self.repeated += takes_s * home.speed
                self.world.after(takes_s, self._has_repeated, home, home.life, home.repeats)

    def _has_repeated(self, home: _Home, life: int, case: Case) -> None:
        assert self.checks is not None
        if home.life == life and case.by == home.name and case in self.checks.cases:
            home.repeats = None
            made = SignedUpdate(home.name, b"right", "", common_pb2.Signed())
            self._found(self.checks.repeated(case, made, self._here()))
        self._repeat()

    def _found(self, found: Finding) -> None:
        self.condemned |= dict.fromkeys(found.liars)
        if found.after == self.number:
            self._tell(self.number, Checked(found.peer, found.why))

    def _send(self, home: _Home, point: tuple[int, int]) -> None:
        """Others have fetched its update, while they waited for the rest."""
        if home.life == point[0]:
            home.sent = point[1]

    def _say(self, home: _Home, point: tuple[int, int], event: rounds.Event) -> None:
        if home.life == point[0]:
            self._tell(point[1], event)

    def _tell(self, number: int, event: rounds.Event) -> None:
        core, now = self.round, self.world.now
        peer = getattr(event, "peer", None)
        if core is None or number != self.number or (peer and peer not in core.parts):
            return
        if self.world.note(0, number % 251, b""):
            core.check()
        for effect in core.handle(event, now):
            match effect:
                case Fold(peers):
                    self._fold(peers)
                case Commit():
                    self._commit(core)
                case GiveUp():
                    self.round = None
                    self.world.after(_RETRY_S, self._begin)
        if not isinstance(event, Tick):
            self._wake()

    def _fold(self, peers: tuple[str, ...]) -> None:
        """Each fetches what it lacks, and can't get that of who has gone."""
        homes = [self.homes[peer] for peer in peers]
        gone = tuple(it.name for it in homes if not it.here and it.sent < self.number)
        assert self.round is not None
        for name in self.round.peers:
            home = self.homes[name]
            if home.here:
                folded = Folded(name, b"" if gone else b"all", gone)
                takes_s = self.options["send_s"] * self.world.rng.uniform(0.5, 1.5)
                self.world.after(takes_s, self._say, home, (home.life, self.number), folded)

    def _commit(self, core: Round) -> None:
        for peer in core.counted:
            self.counted += self.made.pop(peer, 0.0)
            self.updates += 1
            if (self.number, peer) in self.false:
                self.false[self.number, peer] = True
        self.lasted_s.append(self.world.now - self.began)
        self.round = None
        self._begin()

    def _wake(self) -> None:
        if self.round is not None and (due := self.round.deadline()) is not None:
            self.world.at(max(due, self.world.now), self._tick, self.number, due)

    def _tick(self, number: int, due: float) -> None:
        if self.round is not None and number == self.number and self.round.deadline() == due:
            self._tell(number, Tick())
            self._wake()


def _run(report: Report, options: Mapping[str, float]) -> None:
    swarm = _Swarm(report.nodes, report.seed, options)
    swarm.world.run_for(options["lasts_s"])
    report.trace = swarm.world.trace
    counted = share(int(swarm.counted), int(swarm.computed))
    median_s = quantile(swarm.lasted_s, 0.5)
    report.figures = {
        "rounds": len(swarm.lasted_s),
        "computed that counts": counted,
        "a round s": median_s,
        "of equal homes s": swarm.usual_s,
    }
    least = _LEAST * (1 - options["liars"])
    report.expect(counted >= least, f"only {counted:.0%} of what was computed counts")
    longest_s = _LONGEST * swarm.usual_s
    if swarm.checks is not None:
        false = share(sum(swarm.false.values()), int(swarm.updates))
        again = share(int(swarm.repeated), int(swarm.computed))
        report.figures |= {"false updates that count": false, "repeated": again}
        honest = [it for it in swarm.condemned if not swarm.homes[it].lies]
        report.expect(not honest, f"{len(honest)} honest homes are condemned")
        report.expect(false <= _FALSE_MAX, f"{false:.1%} of the updates that count are false")
        report.expect(again <= _REPEATED_MAX, f"{again:.0%} of the work is repeated")
    is_short = not math.isnan(median_s) and median_s <= longest_s
    report.expect(is_short, f"a round takes {median_s:.0f} s, over {longest_s:.0f} s")


SCENARIO = Scenario(
    "apart",
    "homes that come and go train a network in rounds: how much of it counts?",
    _run,
    nodes=100,
    nodes_max=1000,
    options={
        "steps": 30.0,
        "batch": 400.0,  # samples a step, of all homes
        "session_s": 3600.0,
        "away_s": 1200.0,  # so a quarter of them is away
        "busy": 0.03,  # the share of units while which its owner needs a machine
        "send_s": 10.0,
        "liars": 0.0,  # the share of homes that lie, once others have found them honest
        "lasts_s": 6 * 3600.0,
    },
)
