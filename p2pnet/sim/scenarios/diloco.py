"""DiLoCo rounds under churn: measures how much of the computed work is committed. Sans-I/O.

Each worker has its own speed, is sometimes slowed down by its owner, and leaves without notice. The
production `Round` and `divide_batch` assign the work and decide which updates count.

Faulty workers behave correctly until they have been verified, and then send wrong updates. The
production `RoundVerification` has other workers recompute updates. One worker, the orchestrator,
never leaves and resolves disputes.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from p2pnet.base.core import Tick
from p2pnet.graph.settings import SOME
from p2pnet.rounds.planning import sample_shares
from p2pnet.rounds.swarm.round import (
    Commit,
    Event,
    Failed,
    Finished,
    GiveUp,
    InnerProgress,
    OuterStepDone,
    RequestOuterStep,
    Round,
    Verified,
)
from p2pnet.rounds.swarm.verification import (
    Finding,
    RoundVerification,
    SignedUpdate,
    Task,
)
from p2pnet.sim.scenario import Report, Scenario, Simulation, quantile, share
from p2pnet.testing.environment.world import World
from p2pnet.v1 import common_pb2
from p2pnet.verification.arbiter import Arbiter
from p2pnet.verification.reputation import Reputation

_DETECTION_S = 12.0  # failure detection time
_PROGRESS_S = 60.0  # interval between a worker's progress reports
_ROUND_RETRY_S = 5.0
_LEAST = 0.9  # minimum fraction of the computed samples that must count
_HONEST_UPDATES = 3  # correct updates before a faulty worker turns
_FALSE_MAX, _REPEATED_MAX = 0.03, 0.17  # upper bounds while no worker has a reputation
_LONGEST = 3.0  # maximum round time, relative to identical workers without churn


@dataclass(slots=True)
class _Worker:
    """A volunteer's machine. `life` counts its departures; each one discards unfinished work."""

    name: str
    speed: float  # samples per second
    life: int = 0
    here: bool = True
    known: float = 0.0  # its speed as measured in its last inner loop
    sent: int = 0  # the last round whose update others have fetched
    lies: bool = False
    reports: int = 0
    repeats: Task | None = None  # the update that it is recomputing


class _Swarm(Simulation):
    """The workers and their current round."""

    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        self.world = World(seed)
        self.options = options
        self.workers: dict[str, _Worker] = {}
        self.round: Round | None = None
        self.number = 0  # of the round
        self.computed = self.counted = 0.0  # samples
        self.running: dict[str, tuple[float, float]] = {}  # (start time, samples per second)
        self.lasted_s: list[float] = []
        self.began = 0.0
        self.made: dict[str, float] = {}
        self.repeated = self.updates = 0.0  # recomputed samples; committed updates
        self.false: dict[tuple[int, str], bool] = {}  # by (round, worker): whether it was committed
        self.quarantined: dict[str, None] = {}
        self.checks: RoundVerification | None = None
        rng = self.world.rng_of("homes")
        for number in range(nodes):
            name = self.world.machine().peer_id
            worker = self.workers[name] = _Worker(name, rng.lognormvariate(0.0, 0.5))
            worker.lies = 0 < number <= nodes * options["liars"]
            if options["liars"] and not number:
                draw = self.world.rng_of("checks").random
                self.checks = RoundVerification(Arbiter(SOME, Reputation(), draw, me=name))
                continue
            self.world.after(rng.expovariate(1 / options["session_s"]), self._leave, name)
        self.usual_s = options["steps"] * options["batch"] / nodes  # at speed 1
        self._begin()

    def _leave(self, name: str) -> None:
        worker, rng = self.workers[name], self.world.rng
        worker.here, worker.life = False, worker.life + 1
        self._stop(name)
        self.world.after(_DETECTION_S, self._handle, self.number, Failed(name, "has failed"))
        self.world.after(rng.expovariate(1 / self.options["away_s"]), self._return, name)

    def _return(self, name: str) -> None:
        self.workers[name].here = True
        rate = 1 / self.options["session_s"]
        self.world.after(self.world.rng.expovariate(rate), self._leave, name)

    def _stop(self, name: str) -> None:
        """Stops a worker's training, and accounts for the samples computed so far."""
        if name in self.running:
            since, speed = self.running.pop(name)
            self.computed += (self.world.now - since) * speed

    def _begin(self) -> None:
        for name in list(self.running):  # stragglers
            self._stop(name)
        here = self._here()
        speeds = {
            name: self.workers[name].known for name in here if self.workers[name].repeats is None
        }
        if not speeds:
            self.world.after(_ROUND_RETRY_S, self._begin)
            return
        shares = sample_shares.divide_batch(int(self.options["batch"]), speeds, most=len(speeds))
        self.number += 1
        self.began = self.world.now
        self.made = {}
        self.round = Round(shares, self.world.now)
        for name, samples in shares.items():
            self._train(self.workers[name], samples)
        self._wake()

    def _train(self, worker: _Worker, samples: int) -> None:
        steps, rng = int(self.options["steps"]), self.world.rng
        speed = worker.speed * rng.uniform(0.8, 1.0)
        if rng.random() < self.options["busy"]:  # its owner needs the machine
            speed /= 4
        takes_s = steps * samples / speed
        self.running[worker.name] = self.world.now, speed
        point = worker.life, self.number
        for at in range(1, int(takes_s / _PROGRESS_S) + 1):
            done = InnerProgress(worker.name, int(steps * at * _PROGRESS_S / takes_s))
            self.world.after(at * _PROGRESS_S, self._handle_from, worker, point, done)
        self.world.after(takes_s, self._finish, worker, point, steps * samples, speed)

    def _finish(self, worker: _Worker, point: tuple[int, int], samples: int, speed: float) -> None:
        # otherwise it has left, or the next round has begun
        if (worker.life, self.number) == point:
            self._stop(worker.name)
            worker.known = speed
            self.made[worker.name] = samples
            self.world.after(self.options["send_s"], self._send, worker, point)
            unsure = self.checks is not None and self._must_wait(worker, samples / speed)
            self._handle_from(worker, point, Finished(worker.name, samples, unsure))
            self._repeat()

    # Verification

    def _here(self) -> dict[str, str]:
        """The participating workers, each with its (empty) numerics fingerprint."""
        return {
            worker.name: ""
            for worker in self.workers.values()
            if worker.here and worker.name not in self.quarantined
        }

    def _must_wait(self, worker: _Worker, took_s: float) -> bool:
        assert self.checks is not None
        worker.reports += 1
        is_false = worker.lies and worker.reports > _HONEST_UPDATES
        if is_false:
            self.false[self.number, worker.name] = False
        made = SignedUpdate(
            worker.name, b"false" if is_false else b"right", "", common_pb2.Signed()
        )
        return self.checks.sample(made, self.number, took_s, self._here())

    def _repeat(self) -> None:
        """Assigns pending recomputations to idle workers."""
        if self.checks is None:
            return
        now = self.world.now
        for found in self.checks.reassign(self._here(), now):
            self._found(found)
        for name in self._here():
            worker = self.workers[name]
            if name in self.running or worker.repeats in self.checks.tasks:
                continue
            task = worker.repeats = self.checks.next_task(name, now)
            if task is not None:
                takes_s = task.takes_s * self.workers[task.made.peer].speed / worker.speed
                self.repeated += takes_s * worker.speed
                self.world.after(takes_s, self._has_repeated, worker, worker.life, task)

    def _has_repeated(self, worker: _Worker, life: int, task: Task) -> None:
        assert self.checks is not None
        if worker.life == life and task.by == worker.name and task in self.checks.tasks:
            worker.repeats = None
            made = SignedUpdate(worker.name, b"right", "", common_pb2.Signed())
            self._found(self.checks.recomputed(task, made, self._here()))
        self._repeat()

    def _found(self, found: Finding) -> None:
        self.quarantined |= dict.fromkeys(found.faulty)
        if found.after == self.number:
            self._handle(self.number, Verified(found.peer, found.why))

    def _send(self, worker: _Worker, point: tuple[int, int]) -> None:
        """Marks a worker's update as fetched by the peers that were waiting for the others."""
        if worker.life == point[0]:
            worker.sent = point[1]

    def _handle_from(self, worker: _Worker, point: tuple[int, int], event: Event) -> None:
        if worker.life == point[0]:
            self._handle(point[1], event)

    def _handle(self, number: int, event: Event) -> None:
        core, now = self.round, self.world.now
        peer = getattr(event, "peer", None)
        if core is None or number != self.number or (peer and peer not in core.parts):
            return
        if self.world.note(0, number % 251, b""):
            core.check()
        for effect in core.handle(event, now):
            match effect:
                case RequestOuterStep(peers):
                    self._outer_step(peers)
                case Commit():
                    self._commit(core)
                case GiveUp():
                    self.round = None
                    self.world.after(_ROUND_RETRY_S, self._begin)
        if not isinstance(event, Tick):
            self._wake()

    def _outer_step(self, peers: tuple[str, ...]) -> None:
        """Runs the outer step, which fails if a worker left before its update was fetched."""
        absent = [peer for peer in peers if not self.workers[peer].here]
        gone = tuple(peer for peer in absent if self.workers[peer].sent < self.number)
        assert self.round is not None
        for name in self.round.peers:
            worker = self.workers[name]
            if worker.here:
                folded = OuterStepDone(name, b"" if gone else b"all", gone)
                takes_s = self.options["send_s"] * self.world.rng.uniform(0.5, 1.5)
                self.world.after(
                    takes_s, self._handle_from, worker, (worker.life, self.number), folded
                )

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
            self._handle(number, Tick())
            self._wake()

    def play(self, report: Report) -> None:
        self.world.run_for(self.options["lasts_s"])
        counted = share(int(self.counted), int(self.computed))
        median_s = quantile(self.lasted_s, 0.5)
        report.figures = {
            "rounds": len(self.lasted_s),
            "computed that counts": counted,
            "a round s": median_s,
            "of equal homes s": self.usual_s,
        }
        least = _LEAST * (1 - self.options["liars"])
        report.expect(counted >= least, f"only {counted:.0%} of the computed samples count")
        longest_s = _LONGEST * self.usual_s
        if self.checks is not None:
            false = share(sum(self.false.values()), int(self.updates))
            again = share(int(self.repeated), int(self.computed))
            report.figures |= {"false updates that count": false, "repeated": again}
            honest = [name for name in self.quarantined if not self.workers[name].lies]
            report.expect(not honest, f"{len(honest)} honest workers are quarantined")
            report.expect(false <= _FALSE_MAX, f"{false:.1%} of the committed updates are wrong")
            report.expect(again <= _REPEATED_MAX, f"{again:.0%} of the work is repeated")
        is_short = not math.isnan(median_s) and median_s <= longest_s
        report.expect(is_short, f"a round takes {median_s:.0f} s, over {longest_s:.0f} s")


SCENARIO = Scenario(
    "diloco",
    "DiLoCo rounds under churn: how much of the work is committed?",
    _Swarm.run,
    nodes=100,
    nodes_max=1000,
    options={
        "steps": 30.0,
        "batch": 400.0,  # samples per step, over all workers
        "session_s": 3600.0,
        "away_s": 1200.0,  # so a quarter of the workers are offline
        "busy": 0.03,  # the fraction of inner loops slowed down by the machine's owner
        "send_s": 10.0,
        "liars": 0.0,  # the fraction of workers that turn faulty once verified
        "lasts_s": 6 * 3600.0,
    },
)
