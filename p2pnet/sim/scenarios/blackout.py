"""All machines are switched off and later restarted with a plain `join`.

They stop in the middle of their work, either all at once or each after draining. Some stay off, but
never a majority of the log replicas or all holders of a blob. The members, a dataset and the
network must reappear, and training must then finish. Finally the remaining machines return.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import partial

from p2pnet.base.keys import sha256
from p2pnet.dht import dht_events as ev
from p2pnet.records.datasets import OpenDataset, sign_dataset
from p2pnet.records.keyspace import dataset_key, network_key
from p2pnet.sim.sample_networks import OWNER_KEY
from p2pnet.sim.scenario import Report, Scenario
from p2pnet.sim.swarm_builder import Peer, converged_swarm
from p2pnet.sim.training_simulation import TrainingSimulation
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.world import World
from p2pnet.v1 import records_pb2

READY_S = 30.0  # 30 gossip periods
_LIMIT_S = 200.0
_BEFORE_S = 10.0
_LEAVE_S = 10.0
_GOODBYE_S = 1.0
_SAVE_S = 2.0
_CHECK_EVERY_S = 0.25
_CALL_TIMEOUT_S = 5.0


class Blackout(TrainingSimulation):
    """A swarm with the real DHT and membership, whose machines are switched off and on."""

    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        world = World(seed, Links(loss=0.01))
        self.rng = world.rng_of("nights")
        self.peers = converged_swarm(world, nodes, save_s=_SAVE_S)
        for peer in self.peers:
            peer.bootstrap = []  # a plain `join` has no bootstrap peers
        super().__init__(world, self.peers, options)
        self.ready_s: list[float] = []
        self.dataset: OpenDataset

    def play(self, report: Report) -> None:
        """Runs several blackouts, then trains the network to the end."""
        nights = round(self.options["nights"])
        steps = round(self.options["steps"])
        self.world.run_for(_BEFORE_S)
        self._register()
        self.job = self.swarm.submit(steps=steps, vnodes=3, cut_every=2)
        for _ in range(nights):
            self.world.run_for(self.rng.uniform(0.5, 2.0) + self.rng.choice((0.0, 5.0)))
            # A lost message may delay the submission, and only a network that exists can return.
            self.world.run(lambda: self.job.claims > 0, _LIMIT_S, every_s=_CHECK_EVERY_S)
            self._stop(self.peers)
            self.world.run_for(self.options["off_s"])
            away = self._away()
            self._start([peer for peer in self.peers if peer not in away])
            self._ready(report, "after the blackout")
            self._start(away)
            self._ready(report, "after the last machines returned")
            if self.job.done:
                break
            here = next(n for n, peer in enumerate(self.peers) if peer.machine.alive)
            self.swarm.feed(self.job, (here,))
        self.finish(report, _LIMIT_S)
        report.series["ready s"] = self.ready_s

    def _register(self) -> None:
        """Registers a dataset with several holders."""
        node, part = self.swarm.nodes[0], b"two samples"
        about = records_pb2.Dataset(
            name="mine",
            samples=2,
            shard_samples=2,
            shards=[sha256(part)],
            size_bytes=len(part),
            columns=[records_pb2.Column(dtype="float32"), records_pb2.Column(dtype="int64")],
            created_at_ms=node.machine.wall_ms,
        )
        dataset = self.dataset = sign_dataset(OWNER_KEY, about)
        node.register(dataset, part)
        self.world.run_for(_CALL_TIMEOUT_S)

    def _stop(self, peers: list[Peer]) -> None:
        at_once = self.rng.random() < self.options["power_cuts"]
        self.say("the power fails" if at_once else "all are switched off")
        self.job.feeder.machine.kill()
        if not at_once:
            for peer in peers:
                self.swarm.nodes[peer.machine.number].leave(partial(self._leave, peer))
            self.world.run_for(_LEAVE_S)
        for peer in peers:
            peer.machine.kill()

    def _leave(self, peer: Peer) -> None:
        peer.gossip.leave()
        peer.machine.after(self.rng.uniform(0.0, _GOODBYE_S), self._off, peer)

    def _off(self, peer: Peer) -> None:
        peer.remember()
        peer.machine.kill()

    def _away(self) -> list[Peer]:
        """Chooses the machines that stay off: a minority, also of the log replicas."""
        log = self.swarm.newest(self.job)
        log_replicas = () if log is None else log.log_replicas
        copies = Counter(name for peer in self.peers for name in _blobs(peer))
        away: list[Peer] = []
        for peer in self.rng.sample(self.peers, self.rng.randint(0, (len(self.peers) - 1) // 2)):
            gone = sum(other.peer_id in log_replicas for other in (*away, peer))
            if (peer.peer_id not in log_replicas or 2 * gone < len(log_replicas)) and all(
                copies[name] > 1 for name in _blobs(peer)
            ):
                copies.subtract(_blobs(peer))
                away.append(peer)
        return away

    def _start(self, peers: list[Peer]) -> None:
        for peer in peers:
            if not self.options["ports"]:
                where = peer.machine.addr.rpartition("/")[0]
                peer.machine.move(f"{where}/{4001 + peer.machine.boots}")
            self.world.after(self.rng.uniform(0.0, self.options["over_s"]), peer.machine.restart)
        self.world.run_for(self.options["over_s"])

    def _ready(self, report: Report, when: str) -> None:
        took_s = self.world.run(lambda: not self._missing(), READY_S, every_s=_CHECK_EVERY_S)
        if took_s is None:
            report.failures.append(f"{READY_S:g} s {when}: {self._missing()}")
        else:
            self.ready_s.append(took_s)

    def _missing(self) -> str:
        """Describes what has not recovered yet, or returns ""."""
        running = [peer for peer in self.peers if peer.machine.running]
        here = sorted(peer.peer_id for peer in running)
        for peer in running:
            if (live := peer.gossip.live()) != here:
                return f"{peer.machine} sees {len(live)} of {len(here)} members"
        if not self.swarm.controllers(self.job):
            return "nobody orchestrates the network"
        keys = {
            "network": network_key(self.job.network_id),
            "dataset": dataset_key(self.dataset.dataset_id),
        }
        for what, key in keys.items():
            found = self.rng.choice(running).dht.ask(
                partial(ev.Get, key=key, timeout_s=_CALL_TIMEOUT_S)
            )
            records = found.records if isinstance(found, ev.Records) else ()
            if not any(record.author in here for record in records):
                return f"the DHT does not know the {what}, or only from a peer that is off"
        return ""


def _blobs(peer: Peer) -> tuple[str, ...]:
    return tuple(peer.machine.disk["blobs"])


SCENARIO = Scenario(
    "blackout",
    "all machines are switched off and on again: does everything recover?",
    Blackout.run,
    nodes=5,
    nodes_min=1,
    nodes_max=64,
    options={
        "nights": 2.0,
        "off_s": 180.0,
        "over_s": 5.0,  # the restarts are spread over this time
        "power_cuts": 0.5,  # the fraction of blackouts in which all machines stop without draining
        "ports": 1.0,  # 0: each start has a new address, as if ports were not remembered
        "steps": 30.0,
        "log": 0.0,
    },
)
