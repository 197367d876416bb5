"""A simulated swarm that trains networks with the production shells.

world = World(seed)
swarm = TrainingSwarm(world, nodes=8)
with swarm.running():                        # patches the clocks and instruments the cores
    job = swarm.submit(steps=12)             # a network and its feeder
    world.run(lambda: job.done, 300.0, every_s=0.1)
swarm.failures()                             # should be empty
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import lru_cache, partial
from typing import Any
from unittest.mock import patch

from p2pnet.errors import P2PNetError
from p2pnet.graph.compiler import from_json
from p2pnet.log.history import History
from p2pnet.log.replication.quorum import first_log_replicas
from p2pnet.log.replication.replica import LogReplica, Persist
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller import Controller
from p2pnet.orchestrator.controller_shell import ControllerShell
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.leader_takeover import LeaderTakeover
from p2pnet.records.manifest import network_id_of
from p2pnet.sim.job import Job, cancel, feed
from p2pnet.sim.sample_networks import chain, manifest_of
from p2pnet.sim.swarm_builder import Peer, share_roster
from p2pnet.testing import checker
from p2pnet.testing.checker import Recording
from p2pnet.testing.environment.event_loop import ProcessLoop, current
from p2pnet.testing.environment.machine import Clock
from p2pnet.testing.environment.nat import connect_to_relays, put_behind_nat
from p2pnet.testing.environment.world import Machine, World
from p2pnet.testing.nodes.compute import Golden
from p2pnet.testing.nodes.dht_model import DhtRecords, ModelDht, ModelRecords, Records
from p2pnet.testing.nodes.gossip_node import GossipNode
from p2pnet.testing.nodes.membership_model import GossipView, MembershipOracle, View
from p2pnet.testing.nodes.pnode import HashingCompute, SimulatedPNode
from p2pnet.testing.nodes.rpc import Dialer, clocks_of
from p2pnet.testing.nodes.session import ClientSession
from p2pnet.training.feeder.feeder import FeederCore
from p2pnet.training.feeder.feeder_events import Deliver
from p2pnet.v1 import common_pb2, pnode_pb2, records_pb2, vnode_pb2
from p2pnet.vnode.hosting.tenancy import Tenancy
from p2pnet.vnode.training.step import StepCore

SIM_SUBMIT_TIMEOUT_S = 8.0
GFLOPS = 10.0, 40.0
_CODE = 100  # the trace's event code for the first of `_CORES`; the others follow
_CORES: tuple[Any, ...] = (LogReplica, Tenancy, LeaderTakeover, Controller, StepCore, FeederCore)

# Called with (machine, network, event) for each event that an orchestrator emits.
EventWatcher = Callable[[Machine, ControllerState, m.EmitEvent], None]
# Called with (network id, peer id, entry) when a peer learns that an entry is decided.
DecidedWatcher = Callable[[str, str, common_pb2.Signed], None]
# Called with (machine, effect, already performed). Returns a function that crashes the
# orchestrator, or None to let it continue.
CrashPoint = Callable[[Machine, m.Effect, bool], Callable[[], None] | None]


@lru_cache(maxsize=64)
def _golden_of(graph_json: bytes) -> Golden:
    return Golden(from_json(graph_json))


class TrainingSwarm:
    """Simulated nodes and their training jobs.

    `nodes` is a count, or a list of peers whose real DHT and membership replace the models.
    `gossip` uses the real membership core instead of the oracle. For `homes`, see `put_behind_nat`.
    """

    def __init__(
        self,
        world: World,
        nodes: int | Sequence[Peer],
        *,
        clock: Callable[[int], Clock] = lambda number: Clock(),
        gossip: bool = False,
        late_s: tuple[float, float] = (1.0, 6.0),
        wrong: float = 0.0,
        replays: float = 0.0,
        compute_s: float = 0.01,
        submit_timeout_s: float = SIM_SUBMIT_TIMEOUT_S,
        homes: float = 0.0,
    ) -> None:
        self.world = world
        self.on_event: EventWatcher = lambda machine, network, event: None
        self.on_decided: DecidedWatcher = lambda network_id, peer_id, entry: None
        self.crash_point: CrashPoint | None = None
        self.oracle: MembershipOracle | None = None
        self.jobs: dict[str, Job] = {}
        self.nodes: list[SimulatedPNode] = []
        self._job_of_feeder: dict[str, Job] = {}
        self.errors: list[str] = []  # uncaught errors of feeders
        self._hints = ModelDht(world)
        self._replays = replays
        self._compute_s = compute_s
        self._submit_timeout_s = submit_timeout_s
        self._peers = () if isinstance(nodes, int) else tuple(nodes)
        self._views: list[View] = []
        if not isinstance(nodes, int):
            self._machines = [peer.machine for peer in nodes]
            self._views = [GossipView(peer.gossip) for peer in nodes]
            return
        self._machines = [world.machine(clock=clock(number)) for number in range(nodes)]
        put_behind_nat(
            self._machines,
            homes,
            stay=(),
            known=lambda machine: self._views[machine.number].alive(),
        )
        if gossip:
            gossips = [GossipNode(machine) for machine in self._machines]
            share_roster(gossips)
            bootstrap = [self._machines[0], self._machines[nodes // 2]]
            for node in gossips:
                Peer(node.machine, None, node, bootstrap)  # which dials them after each restart
            self._views = [GossipView(node) for node in gossips]
        else:
            self.oracle = MembershipOracle(world, late_s, wrong)
            self._views = [self.oracle.views[machine.number] for machine in self._machines]

    @contextmanager
    def running(self) -> Iterator[None]:
        """Starts the nodes, with simulated clocks and instrumented cores, and ends them on exit."""
        log = logging.getLogger("p2pnet")
        carry_out = self._with_crash_points(ControllerShell._carry_out)
        with ExitStack() as stack:
            stack.enter_context(patch.object(ControllerShell, "_carry_out", carry_out))
            handlers = [*log.handlers, ErrorCollector(self.errors)]
            stack.enter_context(patch.multiple(log, handlers=handlers, propagate=False))
            for code, kind in enumerate(_CORES, _CODE):
                handle = self._instrumented(kind.handle, code)
                stack.enter_context(patch.object(kind, "handle", handle))
            stack.enter_context(clocks_of(self.world))
            stack.callback(self.world.power_off)
            self._begin()
            yield

    def _begin(self) -> None:
        rng, nodes = self.world.rng_of("speeds"), dict[str, SimulatedPNode]()
        for machine, view in zip(self._machines, self._views, strict=True):
            node = SimulatedPNode(
                machine,
                self._records(machine.number, machine),
                view,
                nodes,
                compute=lambda: HashingCompute(self._compute_s),
                gflops=rng.uniform(*GFLOPS),
            )
            node.server.replays = self._replays
            node.server.witness = partial(self._answered, machine.peer_id)
            if self._peers:
                node.dialer.where = self._peers[machine.number].where
            self.nodes.append(node)
        connect_to_relays(self.world)

    def submit(
        self,
        *,
        steps: int,
        vnodes: int = 3,
        cut_every: int = 2,
        replicas: int = 1,
        shards: int = 1,
        name: str = "job",
        orchestrators: Sequence[int] = (0,),
    ) -> Job:
        """Submits a network to one node, or to several that race, and starts its feeder."""
        graph = chain(name, vnodes, cut_every, replicas, shards)
        peers = [machine.peer_id for machine in self._machines]
        spread = min(vnodes, len(peers))  # more hosts give more failure cases
        manifest = manifest_of(name, graph.digest, first_log_replicas(name, peers, ()), spread)
        network_id = network_id_of(manifest)
        job = self.jobs[network_id] = Job(
            manifest, graph, Recording(network_id), steps, self.world.now
        )
        self.feed(job, orchestrators)
        return job

    def feed(self, job: Job, orchestrators: Sequence[int]) -> None:
        """Starts a feeder on a new machine. It resumes from the last commit, if there is one."""
        loop = job.feeder = ProcessLoop(self.world.machine(), self.errors)
        records = self._records(orchestrators[0], loop.machine)
        job.session = ClientSession(Dialer(loop.machine), records)
        self._job_of_feeder[loop.machine.peer_id] = job
        peers = [machine.peer_id for machine in self._machines]
        first = [peers[number] for number in orchestrators]
        timeout_s = self._submit_timeout_s
        loop.enter(lambda: loop.create_task(feed(job, first, peers, timeout_s)))

    def _records(self, number: int, machine: Machine) -> Records:
        """A machine's DHT access: through the node `number` if there is a real DHT."""
        if self._peers:
            return DhtRecords(self._peers[number].dht)
        return ModelRecords(machine, self._hints)

    def controllers(self, job: Job) -> dict[Machine, ControllerState]:
        """The controller state of each machine that believes it orchestrates the job."""
        found = {
            node.machine: node.orchestrator.controller_state(job.network_id)
            for node in self.nodes
            if node.machine.alive
        }
        return {machine: network for machine, network in found.items() if network is not None}

    def newest(self, job: Job) -> History | None:
        """The longest copy of the job's log on any log replica."""
        logs = (node.log_replica.history(job.network_id) for node in self.nodes)
        return max(filter(None, logs), key=lambda log: log.next_slot, default=None)

    def cancel(self, job: Job) -> None:
        """Ends a network on behalf of its owner, through its orchestrator."""
        controllers = list(self.controllers(job))
        if controllers:
            job.feeder.enter(lambda: job.feeder.create_task(cancel(job, controllers[-1].peer_id)))

    def failures(self) -> list[str]:
        """Uncaught exceptions (including violated invariants), then the safety violations."""
        found = [*self.errors, *(error for node in self.nodes for error in node.errors)]
        for job in self.jobs.values():
            golden = _golden_of(job.graph.to_json())
            found += map(str, checker.check(job.recording, golden=golden.states, loss=golden.loss))
        return found

    # Instrumentation

    def _instrumented(self, handle: Callable[..., Sequence[Any]], code: int) -> Callable[..., Any]:
        """Wraps a core's `handle` to trace the event, check invariants and record observations."""

        def watched(core: Any, event: Any, now: float) -> Sequence[Any]:
            loop = current()
            if loop is None or not loop.alive:
                return handle(core, event, now)
            machine = loop.machine
            checked = self.world.note(machine.number, code, b"")
            try:
                effects = handle(core, event, now)
                if checked:
                    core.check()
            except P2PNetError:
                raise
            except Exception as error:  # any exception is a finding
                loop.errors.append(f"{type(core).__name__}: {type(error).__name__}: {error}")
                raise
            self._observe(machine, core, event, effects)
            return effects

        return watched

    def _with_crash_points(self, carry_out: Callable[..., None]) -> Callable[..., None]:
        """Wraps the controller's effect handler with crash points before and after each effect.

        Messages from earlier effects are in flight at the crash; later effects are dropped.
        """
        dying: dict[ProcessLoop, None] = {}

        def carried_out(network: ControllerShell, effect: m.Effect) -> None:
            loop, crash_point = current(), self.crash_point
            if loop is None or crash_point is None:
                carry_out(network, effect)
            elif loop not in dying:
                end = crash_point(loop.machine, effect, False)
                if end is None:
                    carry_out(network, effect)
                    end = crash_point(loop.machine, effect, True)
                if end is not None:
                    dying[loop] = None
                    loop.machine.after(0.0, end)

        return carried_out

    def _observe(self, machine: Machine, core: Any, event: Any, effects: Sequence[Any]) -> None:
        who = machine.peer_id
        if isinstance(core, LogReplica):
            for effect in effects:
                if isinstance(effect, Persist):
                    history = core.history(effect.network_id)
                    entry = None if history is None else history.entry(effect.slot)
                    if entry is not None:
                        self._saw(effect.network_id, checker.Decided(who, entry))
                        self.on_decided(effect.network_id, who, entry)
        elif isinstance(core, FeederCore):
            for effect in effects:
                if isinstance(effect, Deliver):
                    job = self._job_of_feeder[who]
                    heard = checker.StepReported(who, effect.result.step, effect.result.loss)
                    job.recording.note(heard)
        elif isinstance(core, Controller):
            if isinstance(event, m.Appended) and event.entry.public_key == machine.key.public_key:
                self._saw(core.network.network_id, checker.Acknowledged(who, event.entry))
            for effect in effects:
                if isinstance(effect, m.EmitEvent):
                    self.on_event(machine, core.network, effect)
                elif isinstance(effect, m.SendToFeeder) and effect.event.HasField("committed"):
                    step = int(effect.event.committed.step)
                    self._saw(core.network.network_id, checker.CommitReported("the feeder", step))

    def _answered(self, who: str, method: str, request: bytes, reply: bytes) -> None:
        if method == "PNode/Allocate":
            for signed in pnode_pb2.AllocateReply.FromString(reply).acceptances:
                allocation = records_pb2.Allocation.FromString(signed.payload)
                accepted = checker.Accepted(
                    allocation.vnode, int(allocation.term), allocation.claimant, who
                )
                self._saw(allocation.network_id, accepted)
        elif method == "VNode/Save":
            asked = vnode_pb2.SaveRequest.FromString(request)
            for vnode, ref in sorted(vnode_pb2.SaveReply.FromString(reply).states.items()):
                saved = checker.Saved(who, vnode, int(asked.step), ref.digest)
                self._saw(asked.network_id, saved)

    def _saw(self, network_id: str, observation: checker.Observation) -> None:
        """Records an observation for the checker."""
        self.jobs[network_id].recording.note(observation)


class ErrorCollector(logging.Handler):
    """Collects logged errors, which indicate bugs: shells log expected failures at lower levels."""

    def __init__(self, errors: list[str]) -> None:
        super().__init__(logging.ERROR)
        self._errors = errors

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        self._errors.append(f"{record.getMessage()}: {type(error).__name__}: {error}")
