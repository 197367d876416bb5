"""A year in the life of a small swarm: everything must keep working, and nothing may pile up.

Each working day the swarm trains one network further. In the evening most machines are switched
off. The others only sleep, so their processes get older than every lifetime in the code. On the
last day all stay up for hours.

Short-lived networks are trained and cancelled in the first half of the year and on the last day.
Their logs stay until the space is needed, which would hide other growth in the second half.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pnet.sim.footprint import file_counts, table_sizes
from p2pnet.sim.scenario import Report, Scenario
from p2pnet.sim.scenarios.blackout import Blackout

_DAY_S = 86_400.0
_SLEEPERS = 2
_CANCEL_EVERY = 7  # working days
_LIMIT_S = 200.0
_CANCEL_S = 10.0
_EVENING_S = 6.0  # idle time after the day's work
_NOISE_SHARE, _NOISE_ITEMS = 0.25, 20
# These have limits that a year does not reach: the DHT's tombstones, the last relocations, and the
# reconfigurations in a checkpoint, with their proofs.
_CAPPED = (
    *("FairTable._items", "FairTable._of", "_Version.rank", "Recovery.relocations"),
    *("History._kept", "History.claims", "AcceptorLog.proofs", "LogOnPeers._proofs"),
)


class _Year(Blackout):
    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        super().__init__(nodes, seed, options)
        self.evenings: list[Counter[str]] = []  # the largest size of each table on any node

    def play(self, report: Report) -> None:
        """Runs the year, and evaluates the evenings' footprints."""
        with TemporaryDirectory() as directory:
            for node in self.swarm.nodes:
                node.collect_garbage(Path(directory, node.peer_id))
            self._live(report)
        if not report.failures:
            self._evaluate(report)

    def _live(self, report: Report) -> None:
        """Runs the working days, which are spread evenly over the year."""
        days = max(2, round(self.options["days"]))
        sleepers, others = self.peers[:_SLEEPERS], self.peers[_SLEEPERS:]
        self._register()
        self.job = self.swarm.submit(steps=1)
        self.finish(report, _LIMIT_S)
        for day in range(1, days + 1):
            self._stop(others)
            night_s = max(0.0, day * 365 / days * _DAY_S - self.world.now)
            for peer in sleepers:
                peer.machine.pause()
            self.world.run_for(night_s)
            for peer in sleepers:
                peer.machine.resume()
            self._start(others)
            self._ready(report, f"into day {day}")
            self._train(report)
            if day <= days // 2 and day % _CANCEL_EVERY == 1:
                self._train_and_cancel(report, f"day{day}")
            self.world.run_for(_EVENING_S)
            if report.failures:
                return
            self.evenings.append(self._footprint())
        self.world.run_for(self.options["last_day_s"])
        self._ready(report, "after the last day")
        self._train(report)
        self._train_and_cancel(report, "last")

    def _train(self, report: Report) -> None:
        self.job.feeder.machine.kill()
        self.job.steps += round(self.options["steps"])
        self.job.finished_s = None
        self.swarm.feed(self.job, (self.rng.randrange(len(self.peers)),))
        self.finish(report, _LIMIT_S)

    def _train_and_cancel(self, report: Report, name: str) -> None:
        job = self.swarm.submit(steps=2, name=name)
        self.finish(report, _LIMIT_S)
        self.swarm.cancel(job)
        self.world.run_for(_CANCEL_S)
        log = self.swarm.newest(job)
        report.expect(log is not None and log.closing is not None, f"{name} is not cancelled")
        job.feeder.machine.kill()

    def _footprint(self) -> Counter[str]:
        largest: Counter[str] = Counter()
        for peer, node in zip(self.peers, self.swarm.nodes, strict=True):
            parts = (node.host, node.blobs, node.log_replica, node.orchestrator, node.datasets)
            largest |= table_sizes(*parts, peer.dht.core, peer.gossip.core)
            largest |= file_counts(peer.machine.disk)
        return largest

    def _evaluate(self, report: Report) -> None:
        """Compares the peaks of the year's two halves, since logs grow between compactions."""
        half = len(self.evenings) // 2
        for name in sorted(self.evenings[-1].keys() - {*_CAPPED}):
            early = max(evening[name] for evening in self.evenings[:half])
            late = max(evening[name] for evening in self.evenings[half:])
            report.expect(
                late <= (1 + _NOISE_SHARE) * early + _NOISE_ITEMS,
                f"{name} grows: from {early} to {late} items",
            )
        log = self.swarm.newest(self.job)
        assert log is not None
        report.figures |= {
            "log entries written": log.next_slot - 1,
            "log entries kept": len(log.entries),
            "first kept entry, bytes": log.entries[0].ByteSize(),
            "cancelled networks": len(self.swarm.jobs) - 1,
            "ready s at most": max(self.ready_s),
        }
        days = len(self.evenings)
        report.series["day"] = [365 * day / days for day in range(1, days + 1)]
        for label, on_disk in (("files", True), ("items in memory", False)):
            report.series[f"{label} over day"] = [
                sum(size for name, size in evening.items() if name.startswith("disk") == on_disk)
                for evening in self.evenings
            ]


SCENARIO = Scenario(
    "year",
    "a year with nightly shutdowns: do memory and disk stay bounded?",
    _Year.run,
    nodes=6,
    nodes_min=3,
    nodes_max=64,
    options={
        "days": 365.0,  # working days; fewer make the nights longer
        "steps": 8.0,  # per day
        "last_day_s": 7500.0,
        "over_s": 5.0,  # these as in `blackout`
        "power_cuts": 0.5,
        "ports": 1.0,
        "log": 0.0,
    },
)
