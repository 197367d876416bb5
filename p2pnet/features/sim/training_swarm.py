"""A swarm that trains networks, made of the shells that ship.

world = World(seed)
swarm = Orchestra(world, nodes=8)
with swarm.running():                            # clocks and cores are the world's meanwhile
    job = swarm.submit(steps=12)                 # a network, and who feeds it
    world.run(lambda: job.done, 300.0, every_s=0.1)
swarm.violations()                               # of `checker.py`; none, if all is well
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache, partial
from typing import Any

from p2pnet.client.training.feeder import TrainingCore
from p2pnet.client.training.feeder_events import Deliver
from p2pnet.errors import P2PNetError
from p2pnet.features.sim import checker
from p2pnet.features.sim.checker import Recording, Violation
from p2pnet.features.sim.environment.event_loop import ProcessLoop, current
from p2pnet.features.sim.environment.machine import Clock, Machine
from p2pnet.features.sim.environment.nat import connect_homes, send_home
from p2pnet.features.sim.environment.world import World
from p2pnet.features.sim.job import ClientSession, Job, cancel, feed
from p2pnet.features.sim.nodes.compute import Golden, stored
from p2pnet.features.sim.nodes.dht_model import DhtRecords, HintedRecords, Hints, Records
from p2pnet.features.sim.nodes.gossip_node import GossipNode
from p2pnet.features.sim.nodes.membership_model import GossipView, Oracle, View
from p2pnet.features.sim.nodes.pnode import Hashing, ShellNode
from p2pnet.features.sim.nodes.rpc import Dialer, clocks_of
from p2pnet.features.sim.sample_networks import chain, manifest_of
from p2pnet.features.sim.swarm_builder import Peer, acquaint_gossip
from p2pnet.gossip.gossip_events import GossipConfig
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.history import History
from p2pnet.log.replication.quorum import first_log_replicas
from p2pnet.log.replication.replica import LogReplica, Persist
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller import Controller
from p2pnet.orchestrator.controller_shell import ControllerShell
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.leader_takeover import LeaderTakeover
from p2pnet.records.manifest import network_id_of
from p2pnet.v1 import common_pb2, pnode_pb2, records_pb2, vnode_pb2
from p2pnet.vnode.hosting.tenancy import Tenancy
from p2pnet.vnode.training.step import StepCore

SUBMIT_TIMEOUT_S = 8.0
GFLOPS = 10.0, 40.0
_CODE = 100  # in the trace, and from there on one a kind of core
_CORES: tuple[Any, ...] = (LogReplica, Tenancy, LeaderTakeover, Controller, StepCore, TrainingCore)

# (machine, network, event, fields): what an orchestrator notes
NoteWatcher = Callable[[Machine, ControllerState, str, Mapping[str, object]], None]
# (network id, who, entry): who learned that an entry is decided
DecidedWatcher = Callable[[str, str, common_pb2.Signed], None]
# (machine, effect, whether it was carried out): how the orchestrator's process ends, if it does
CrashPoint = Callable[[Machine, m.Effect, bool], Callable[[], None] | None]

_parsed = lru_cache(maxsize=64)(CompiledGraph.from_json)  # which takes as long as a whole step


@lru_cache(maxsize=64)
def _golden_of(graph_json: bytes) -> Golden:
    return Golden(CompiledGraph.from_json(graph_json), stored)


class Orchestra:
    """Nodes and jobs.

    `nodes`: how many; or peers, whose DHT and membership then take the place of models.
    `gossip`: the shipped membership instead of an oracle. `homes`: see `send_home`.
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
        submit_timeout_s: float = SUBMIT_TIMEOUT_S,
        homes: float = 0.0,
    ) -> None:
        self.world = world
        self.note_watchers: list[NoteWatcher] = []
        self.decided_watchers: list[DecidedWatcher] = []
        self.crash_point: CrashPoint | None = None
        self.oracle: Oracle | None = None
        self.jobs: dict[str, Job] = {}
        self.nodes: list[ShellNode] = []
        self._fed_by: dict[str, Job] = {}
        self.errors: list[str] = []  # of feeders
        self._hints = Hints(world)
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
        send_home(self._machines, homes, stay=(), known=lambda it: self._views[it.number].alive())
        if gossip:
            gossips = [GossipNode(machine, config=GossipConfig()) for machine in self._machines]
            acquaint_gossip(gossips)
            self._views = [GossipView(node) for node in gossips]
        else:
            self.oracle = Oracle(world, self._machines, late_s=late_s, wrong=wrong)
            self._views = [self.oracle.views[machine.number] for machine in self._machines]

    @contextmanager
    def running(self) -> Iterator[None]:
        """As long as this lasts, the shells' clocks are the machines', and cores are watched.

        All processes are over at its end.
        """
        graphs: Any = CompiledGraph
        from_json = graphs.from_json
        handles = [kind.handle for kind in _CORES]
        carry_out = ControllerShell._carry_out
        log, listener = logging.getLogger("p2pnet"), _Listener(self.errors)
        log.addHandler(listener)
        log.propagate = False
        for number, kind in enumerate(_CORES):
            kind.handle = self._watched(kind.handle, _CODE + number)
        graphs.from_json = staticmethod(_parsed)
        shell: Any = ControllerShell
        shell._carry_out = self._mortal(carry_out)
        with clocks_of(self.world):
            try:
                self._begin()
                yield
            finally:
                for machine in self.world.machines:
                    machine.vanish()
                log.removeHandler(listener)
                log.propagate = True
                for kind, handle in zip(_CORES, handles, strict=True):
                    kind.handle = handle
                shell._carry_out = carry_out
                graphs.from_json = staticmethod(from_json)

    def _begin(self) -> None:
        rng, nodes = self.world.rng_of("speeds"), dict[str, ShellNode]()
        for machine, view in zip(self._machines, self._views, strict=True):
            node = ShellNode(
                machine,
                self._records(machine.number, machine),
                view,
                nodes,
                compute=lambda: Hashing(self._compute_s),
                gflops=rng.uniform(*GFLOPS),
            )
            node.server.replays = self._replays
            node.server.witness = partial(self._answered, machine.peer_id)
            if self._peers:
                node.dialer.where = self._peers[machine.number].where
            self.nodes.append(node)
        connect_homes(self.world)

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
        """Submits a network to one node, or to several that will race, and feeds it."""
        graph = chain(name, vnodes, cut_every, replicas, shards)
        peers = [machine.peer_id for machine in self._machines]
        spread = min(vnodes, len(peers))  # so that more can fail
        manifest = manifest_of(name, graph.digest, first_log_replicas(name, peers, ()), spread)
        network_id = network_id_of(manifest)
        job = self.jobs[network_id] = Job(
            manifest, graph, Recording(network_id), steps, self.world.now
        )
        self.feed(job, orchestrators)
        return job

    def feed(self, job: Job, orchestrators: Sequence[int]) -> None:
        """Trains it from a new machine: from its last commit on, if there is one."""
        loop = job.feeder = ProcessLoop(self.world.machine(), self.errors)
        records = self._records(orchestrators[0], loop.machine)
        job.session = ClientSession(Dialer(loop.machine), records)
        self._fed_by[loop.machine.peer_id] = job
        peers = [machine.peer_id for machine in self._machines]
        first = [peers[number] for number in orchestrators]
        timeout_s = self._submit_timeout_s
        loop.enter(lambda: loop.create_task(feed(job, first, peers, timeout_s)))

    def _records(self, number: int, machine: Machine) -> Records:
        """What a machine finds in the DHT, through the node of this number if it has a DHT."""
        if self._peers:
            return DhtRecords(self._peers[number].dht)
        return HintedRecords(machine, self._hints)

    def conductors(self, job: Job) -> dict[Machine, ControllerState]:
        """Who believes to orchestrate it, with what it knows of it."""
        found = {
            node.machine: node.orchestrator.conducted(job.network_id)
            for node in self.nodes
            if node.machine.alive
        }
        return {machine: network for machine, network in found.items() if network is not None}

    def newest(self, job: Job) -> History | None:
        """Its log, as far as any keeper has it."""
        kept = [log for node in self.nodes for log in node.log_replica.histories()]
        logs = [log for log in kept if log.network_id == job.network_id]
        return max(logs, key=lambda log: log.next_slot, default=None)

    def cancel(self, job: Job) -> None:
        """Ends a network on behalf of its owner, through its orchestrator."""
        conductors = list(self.conductors(job))
        if conductors:
            job.feeder.enter(lambda: job.feeder.create_task(cancel(job, conductors[-1].peer_id)))

    def violations(self) -> list[Violation]:
        """All that cannot be, of all jobs."""
        found: list[Violation] = []
        for job in self.jobs.values():
            golden = _golden_of(job.graph.to_json())
            found += checker.check(job.recording, golden=golden.states, loss=golden.loss)
        return found

    def uncaught(self) -> list[str]:
        """Errors that nobody caught, and cores that do not hold what they promise."""
        return [*self.errors, *(error for node in self.nodes for error in node.errors)]

    # What is seen

    def _watched(self, handle: Callable[..., Sequence[Any]], code: int) -> Callable[..., Any]:
        """A core's `handle`, with a note for the trace, and a check and a look afterwards."""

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
            except Exception as error:  # a core may raise anything: that is what is looked for
                loop.errors.append(f"{type(core).__name__}: {type(error).__name__}: {error}")
                raise
            self._look(machine, core, event, effects)
            return effects

        return watched

    def _mortal(self, carry_out: Callable[..., None]) -> Callable[..., None]:
        """An orchestrator that may die before and after each of its effects.

        What earlier ones ask of others is on its way then, and no later one is carried out.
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

    def _look(self, machine: Machine, core: Any, event: Any, effects: Sequence[Any]) -> None:
        who = machine.peer_id
        if isinstance(core, LogReplica):
            for effect in effects:
                if isinstance(effect, Persist):
                    history = core.history(effect.network_id)
                    entry = None if history is None else history.entry(effect.slot)
                    if entry is not None:
                        self.saw(effect.network_id, checker.Decided(who, entry))
                        for watcher in self.decided_watchers:
                            watcher(effect.network_id, who, entry)
        elif isinstance(core, TrainingCore):
            for effect in effects:
                if isinstance(effect, Deliver):
                    job = self._fed_by[who]
                    job.results.append(effect.result)
                    heard = checker.Heard(who, effect.result.step, effect.result.loss)
                    job.recording.note(heard)
        elif isinstance(core, Controller):
            if isinstance(event, m.Appended) and event.entry.public_key == machine.key.public_key:
                self.saw(core.network.network_id, checker.Acknowledged(who, event.entry))
            for effect in effects:
                if isinstance(effect, m.Note):
                    self._noted(machine, core.network, effect)
                elif isinstance(effect, m.Tell) and effect.event.HasField("committed"):
                    step = int(effect.event.committed.step)
                    self.saw(core.network.network_id, checker.ToldCommitted("the feeder", step))

    def _noted(self, machine: Machine, network: ControllerState, note: m.Note) -> None:
        job = self.jobs[network.network_id]
        if note.event == "claimed":
            job.claims += 1
        elif note.event == "committed":
            job.commits += 1
        elif note.event == "relocated":
            vnode = str(note.fields["vnode"])
            job.relocated[vnode] = job.relocated.get(vnode, 0) + 1
        for watcher in self.note_watchers:
            watcher(machine, network, note.event, note.fields)

    def _answered(self, who: str, method: str, request: bytes, reply: bytes) -> None:
        if method == "PNode/Allocate":
            for signed in pnode_pb2.AllocateReply.FromString(reply).acceptances:
                it = records_pb2.Allocation.FromString(signed.payload)
                accepted = checker.Accepted(it.vnode, int(it.epoch), it.claimant, who)
                self.saw(it.network_id, accepted)
        elif method == "VNode/Save":
            asked = vnode_pb2.SaveRequest.FromString(request)
            for vnode, ref in sorted(vnode_pb2.SaveReply.FromString(reply).states.items()):
                saved = checker.Saved(who, vnode, int(asked.step), ref.digest)
                self.saw(asked.network_id, saved)

    def saw(self, network_id: str, observation: checker.Observation) -> None:
        """Something that the judge has to know."""
        self.jobs[network_id].recording.note(observation)


class _Listener(logging.Handler):
    """What shells log as errors are bugs: all else that goes wrong they expect."""

    def __init__(self, errors: list[str]) -> None:
        super().__init__(logging.ERROR)
        self._errors = errors

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        self._errors.append(f"{record.getMessage()}: {type(error).__name__}: {error}")
