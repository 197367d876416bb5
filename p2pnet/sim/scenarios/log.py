"""Several writers compete for one Paxos log while its replicas crash, restart and are replaced.

They write claims and commits a hundred times as often as a training network does. Afterwards
`checker.py` checks all observations.
"""

from __future__ import annotations

import random
from collections.abc import Mapping

from p2pnet.base.keys import sha256
from p2pnet.errors import P2PNetError, RemoteError
from p2pnet.log.history import History
from p2pnet.log.new_entries import new_claim, new_commit
from p2pnet.records.manifest import network_id_of
from p2pnet.sim.faults import Faults, random_clock, random_world
from p2pnet.sim.sample_networks import manifest_of
from p2pnet.sim.scenario import Report, Scenario, Simulation
from p2pnet.testing.checker import Acknowledged, Decided, Recording, check
from p2pnet.testing.environment.world import Machine
from p2pnet.testing.nodes.pnode import LogNode
from p2pnet.testing.nodes.rpc import clocks_of
from p2pnet.v1 import common_pb2, log_pb2

_LOG_REPLICAS = 3
_WRITE_EVERY_S = 0.3  # mean time between a writer's attempts
_GRAPH = b"{}"
_STORM_PAUSE_S = 0.06
_DIE_ON_DECISION = 0.2  # probability that a writer dies on learning that its entry is decided
_FAULTS = 0.2  # the fraction of disruptions that are random faults; the rest are restarts
_CALM_S = 60.0


class _Writer:
    """Repeatedly reads the log and appends a claim or commit. A restart loses its memory."""

    def __init__(self, storm: _Storm, node: LogNode) -> None:
        self._storm = storm
        self._node = node
        self._rng: random.Random = node.machine.world.rng_of("writer", node.machine.number)
        self.history = History(storm.network_id)
        node.machine.on_boot.append(self.boot)
        self.boot()

    def boot(self) -> None:
        self._log = self._node.open_log(self._storm.manifest)
        self._next = 1  # the first slot that it has not read
        self._later()

    def _later(self) -> None:
        pause_s = self._rng.expovariate(1.0 / _WRITE_EVERY_S)
        self._node.machine.after(pause_s, lambda: self._node.begin(self._write()))

    async def _write(self) -> None:
        storm, key = self._storm, self._node.keypair
        try:
            history = self.history = await self._log.history()
            for known in history.since(self._next):
                storm.learned(key.peer_id, known)
            self._next = history.next_slot
            entry = self._entry(history)
            storm.tried += 1
            decided = await self._log.append(history, entry)
        except P2PNetError:  # no quorum is reachable, or another writer won the slot
            pass
        else:
            storm.learned(key.peer_id, decided)
            if decided == entry:
                storm.recording.note(Acknowledged(key.peer_id, entry))
                storm.acknowledged += 1
        self._later()

    def _entry(self, history: History) -> common_pb2.Signed:
        storm, key = self._storm, self._node.keypair
        replicas = storm.next_log_replicas(history, self._rng)
        mine = history.orchestrator == key.peer_id
        if not history.term or not mine or self._rng.random() < 0.2:
            genesis = None if history.term else log_pb2.Genesis(graph=_GRAPH)
            return new_claim(
                history, key, storm.manifest, placement={}, log_replicas=replicas, genesis=genesis
            )
        step = 1 + (int(history.commit.step) if history.commit is not None else 0)
        ref = common_pb2.BlobRef(digest=sha256(b"%d" % step), size_bytes=1)
        return new_commit(history, key, step, {"only": ref}, log_replicas=replicas)


class _Storm(Simulation):
    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        self.options = options
        self.world, self.rng = world, _ = random_world(seed, "storm")
        world.links.loss = self.rng.uniform(0.0, 0.3)
        self.tried = self.acknowledged = 0
        self.storming = True
        self.machines = [
            world.machine(clock=random_clock(self.rng, wrong=self.rng.random() < 0.5))
            for _ in range(nodes)
        ]
        self.log_replicas = tuple(sorted(m.peer_id for m in self.machines[:_LOG_REPLICAS]))
        self.manifest = manifest_of("race", sha256(_GRAPH), self.log_replicas)
        self.network_id = network_id_of(self.manifest)
        self.recording = Recording(self.network_id)
        self.writers: list[_Writer] = []
        self.nodes: list[LogNode] = []
        # A replica that loses its disk must rejoin under a new identity: Paxos needs stable
        # storage.
        self.faults = Faults(world, keep_disks=True)

    def _begin(self) -> None:
        """Starts the log replicas, and a writer on some of them."""
        for machine in self.machines:
            node = LogNode(machine, self.learned)
            self.nodes.append(node)
            node.server.replays = self.options["replays"]
            if len(self.writers) < self.options["writers"]:
                self.writers.append(_Writer(self, node))

    def learned(self, peer_id: str, entry: common_pb2.Signed) -> None:
        """Records that a peer learned a decided entry."""
        self.recording.note(Decided(peer_id, entry))
        writer = self.world.by_id[peer_id]
        if not self.storming or writer.key.public_key != entry.public_key:
            return
        if self.rng.random() < _DIE_ON_DECISION:
            # The worst case: only the writer knows the decision, and the replicas must recover it.
            writer.kill()
            self.world.after(self.rng.uniform(0.1, 2.0), writer.restart)
            for replica in self.rng.sample(self._current_replicas(), 2):
                self.world.after(0.0, replica.restart)

    def next_log_replicas(self, history: History, rng: random.Random) -> tuple[str, ...]:
        """The replica set for the next slot, occasionally with one member replaced."""
        log_replicas = list(history.log_replicas or self.log_replicas)
        others = [m.peer_id for m in self.machines if m.alive and m.peer_id not in log_replicas]
        if others and rng.random() < 0.2:
            log_replicas[rng.randrange(len(log_replicas))] = rng.choice(others)
        return tuple(sorted(log_replicas))

    def _current_replicas(self) -> list[Machine]:
        """The replicas of the newest slot that any writer knows."""
        newest = max((w.history for w in self.writers), key=lambda h: h.next_slot)
        return [self.world.by_id[replica] for replica in newest.log_replicas or self.log_replicas]

    def _storm(self) -> None:
        """Injects faults, then stops them and checks that the log makes progress again."""
        self._begin()
        end = self.world.now + self.options["storm_s"]
        while self.world.now < end:
            self.world.run_for(self.rng.expovariate(1.0 / _STORM_PAUSE_S))
            if self.rng.random() < _FAULTS:
                self.faults.inject()
            else:  # a replica's promises and accepted entries must survive a restart
                self.rng.choice(self._current_replicas()).restart()
        self.storming = False
        self.faults.stop_all(restart=True)
        before = self.acknowledged
        self.world.run(lambda: self.acknowledged >= before + 2, _CALM_S, every_s=0.5)
        if self.acknowledged < before + 2:
            raise RemoteError(f"the log makes no progress {_CALM_S:g} s after the last fault")

    def play(self, report: Report) -> None:
        with report.catching(self.world), clocks_of(self.world):
            self._storm()
            self.world.power_off()
        report.failures += [error for node in self.nodes for error in node.errors]
        report.failures += [str(violation) for violation in check(self.recording)]
        report.figures = {
            "virtual seconds": self.world.now,
            "events": self.world.events,
            "faults": len(self.faults.log),
            "entries tried": self.tried,
            "entries acknowledged": self.acknowledged,
            "slots": max(writer.history.next_slot - 1 for writer in self.writers),
        }
        if self.options["log"]:
            report.figures |= {f"{at:9.3f} s": what for at, what in self.faults.log}


SCENARIO = Scenario(
    "log",
    "Paxos log: competing writers and failing replicas must yield one history",
    _Storm.run,
    nodes=6,
    nodes_min=4,
    nodes_max=64,
    options={
        "writers": 3.0,
        "storm_s": 8.0,
        "replays": 0.05,  # the fraction of messages that are delivered again later
        "log": 0.0,  # 1: list the faults
    },
)
