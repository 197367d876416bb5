"""An honest community in the simulator: the shipped coordinator, workers, log and transfers.

Graphs, log entries and transfers have their real sizes, but `stand_ins` replace the arithmetic.
Membership and the DHT are models in which everybody knows everything, and nobody is behind NAT.
"""

from __future__ import annotations

import gc
import logging
import os
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeVar, cast
from unittest.mock import patch

import numpy as np

from benchmarks.community import stand_ins, workload
from benchmarks.community.coarse_time import coarse_time
from benchmarks.community.costs import CALL_S, CALLS, Costs, Cpu, Meter, MeteredCompute
from benchmarks.processes import Failed
from benchmarks.runtime.home_links import Speed
from p2pnet.api.async_network import AsyncNetwork
from p2pnet.client import auto_settings, submission
from p2pnet.community.charters import charter_actions
from p2pnet.data.token_samples import write_samples
from p2pnet.gossip.gossip_events import Member, State
from p2pnet.gossip.statements import Capabilities, build_member_record
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.round_needs import trained_values
from p2pnet.hops.peers import MemberView
from p2pnet.net.origins import observed_group
from p2pnet.net.rpc.connection_gate import UNSCANNED_MAX as _GRPC_MAX
from p2pnet.net.rpc.methods import Caller
from p2pnet.orchestrator.placement.cost_model import Samples, packed_work
from p2pnet.records.charter import Changes
from p2pnet.records.community import Community
from p2pnet.records.record import OpenRecord
from p2pnet.records.service import open_service, service_id_of
from p2pnet.records.validators import open_record
from p2pnet.rounds.community.orchestrator.trust import Trust
from p2pnet.sim.community.members import DETECTION_S, FINGERPRINT
from p2pnet.sim.community.users import MemberSession, User
from p2pnet.sim.sample_networks import OWNER_KEY
from p2pnet.sim.training_swarm import ErrorCollector
from p2pnet.storage.peers_role import view_of
from p2pnet.testing.environment import dialing
from p2pnet.testing.environment.event_loop import ProcessLoop
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.machine import WALL_MS
from p2pnet.testing.environment.world import Machine, World
from p2pnet.testing.nodes.pnode import SimulatedPNode
from p2pnet.testing.nodes.rpc import Server, clocks_of, scaled_blobs
from p2pnet.training.job_feeder import Feeding
from p2pnet.v1 import common_pb2

T = TypeVar("T")

_NAME = "bench"
_PLENTY_BYTES = 1 << 42
_FAST_BYTES_PER_S = 1e9
_DAYS_S = 30 * 86400.0
_DATASET_BATCHES, _SAMPLE_TOKENS = 10, 4  # the dataset is scaled like all blobs, so it is tiny
_HOME = Speed()


@dataclass(frozen=True)
class Computer:
    """A member's machine. `speedup` is that of its inner steps, for example by a GPU."""

    up_mbit: float = _HOME.up_mbit
    down_mbit: float = _HOME.down_mbit
    disk_bytes: int = _PLENTY_BYTES
    speedup: float = 1.0


@dataclass(frozen=True)
class Setup:
    """A community, and the network that it trains in batches of `batch` full-length samples.

    Attributes:
        computers: of the first members, of which the first `trusted` ones are the trusted nodes.
        cores: of each machine, or its share of one.
        scale: each byte of a blob stands for this many.
        coarseness: the arguments of `coarse_time`.
        round_trips_ms: between the nearest machines, and the farthest.
        has_standing: the first volunteers need not earn it.
        is_registered: all volunteers count as registered machines, whose updates are sampled.
        leaving: the share of the volunteers that are killed and replaced each hour.
    """

    graph: CompiledGraph
    computers: Sequence[Computer]
    batch: int
    costs: Costs
    cores: float
    trusted: int = 1
    scale: int = 1
    coarseness: tuple[int, int] = 1, 1
    round_trips_ms: tuple[float, float] = _HOME.round_trip_ms, _HOME.round_trip_ms
    has_standing: bool = False
    is_registered: bool = False
    leaving: float = 0.0
    seed: int = 0


class Swarm:
    """The nodes of a `Setup`. Implements `View` and `Records`.

    Attributes:
        events: the trusted nodes', with their virtual time as `at`.
        user: the governor's client, on the computer of the first trusted node.
    """

    def __init__(self, setup: Setup) -> None:
        near_ms, far_ms = setup.round_trips_ms
        self.world = World(setup.seed, Links(near_ms / 2e3, far_ms / 2e3))
        self.setup, graph = setup, setup.graph
        self.meter = Meter(setup.costs, trained_values(graph), setup.scale)
        self.nodes: dict[str, Any] = {}
        self.members: dict[str, Member] = {}
        self.watchers: list[Callable[[str, bool], None]] = []
        self.events: list[dict[str, Any]] = []
        self.errors: list[str] = []
        self._views: dict[str, MemberView] = {}
        self._sorted: Sequence[MemberView] = ()
        self._records: dict[bytes, dict[str, OpenRecord]] = {}
        self._rng = self.world.rng_of("churn")
        tokens, kind = setup.batch * graph.max_length, Samples(graph.max_length)
        self._step_flops = sum(packed_work(graph, v, tokens, kind, 0.0) for v in graph.vnodes())

    @contextmanager
    def running(self) -> Iterator[None]:
        """Starts the nodes, which end with the `with` block."""
        world, setup, log = self.world, self.setup, logging.getLogger("p2pnet")
        with ExitStack() as stack:
            directory = Path(stack.enter_context(TemporaryDirectory()))
            for context in (
                patch.multiple(log, handlers=[ErrorCollector(self.errors)], propagate=False),
                patch.object(os, "urandom", world.rng_of("os").randbytes),
                clocks_of(world),
                coarse_time(*setup.coarseness),
                scaled_blobs(world, setup.scale),
                patch.multiple(
                    dialing, CONNECTIONS_MAX=_GRPC_MAX, INBOUND_CONNECTIONS_MAX=_GRPC_MAX
                ),
                stand_ins.without_arithmetic(self.meter, setup.graph, setup.scale),
                self.meter.charging(),
            ):
                stack.enter_context(context)
            if setup.is_registered:
                always = {"samples_registered": True, "is_screened": lambda *_: True}
                stack.enter_context(patch.multiple(Trust, **always))
            stack.callback(gc.set_threshold, *gc.get_threshold())
            # With the defaults, collections take a quarter of the time. Full ones must not become
            # rare, since every long call leaves reference cycles.
            gc.set_threshold(200_000, 1, 1)
            stack.callback(world.power_off)
            self._found()
            self._start_user(directory)
            yield

    def run(self, is_done: Callable[[], bool], limit_s: float, failure: str) -> None:
        """Advances the virtual time. Raises `processes.Failed`."""
        every_s = 5.0 * self.setup.coarseness[0]
        took_s = self.world.run(lambda: bool(self.errors) or is_done(), limit_s, every_s=every_s)
        errors = [*self.errors, *(error for node in self.nodes.values() for error in node.errors)]
        if errors or took_s is None:
            raise Failed(f"{failure}: {errors[:3] or self.events[-5:]}")

    def steps(self, event: str) -> list[tuple[float, int]]:
        """The time and the step of each event of a kind."""
        return [(each["at"], each["step"]) for each in self.events if each["event"] == event]

    @property
    def committed_step(self) -> int:
        """The step of the last commit; 0 without one."""
        commits = (each for each in reversed(self.events) if each["event"] == "committed")
        return int(next(commits, {"step": 0})["step"])

    @contextmanager
    def fast_links(self) -> Iterator[None]:
        """Lifts the limits of all links, within the `with` block."""
        links = [
            (link, link.bytes_per_s)
            for node in self.nodes.values()
            for link in (node.machine.uplink, node.machine.downlink)
        ]
        for link, _ in links:
            link.bytes_per_s = _FAST_BYTES_PER_S
        yield
        for link, bytes_per_s in links:
            link.bytes_per_s = bytes_per_s

    def _found(self) -> None:
        setup, governors = self.setup, [OWNER_KEY.public_key]
        machines = [self.world.machine() for _ in range(setup.trusted)]
        community_id = service_id_of(_NAME, 1, governors, WALL_MS)
        trust = tuple(machine.peer_id for machine in machines)
        changes = Changes(community=community_id, trust=trust, access={"train": "owner"})
        charter = charter_actions.begin(_NAME, governors, 1, OWNER_KEY, WALL_MS, changes=changes)
        self.community = Community(community_id, open_service(charter))
        self.trusted = list(map(self._add, machines, setup.computers))
        for computer in setup.computers[setup.trusted :]:
            volunteer = self._add(self.world.machine(), computer)
            if setup.has_standing:
                self.trusted[0].loop.enter(self.trusted[0].grant_standing, volunteer.peer_id)
        if setup.leaving:
            self._replace_later()

    # The governor

    def _start_user(self, directory: Path) -> None:
        machine, host = self.world.machine(key=OWNER_KEY), self.trusted[0].machine
        machine.uplink, machine.downlink, machine.place = host.uplink, host.downlink, host.place
        Server(machine)  # knows the sizes of its calls
        self.user = User(machine, cast(Any, self.trusted[0]), directory)
        self.user_loop = ProcessLoop(machine, self.errors)

    def do(self, command: Coroutine[Any, Any, T], limit_s: float = _DAYS_S) -> T:
        """Runs a command of `user`. Raises its error, or `processes.Failed`."""
        task = self.user_loop.create_task(command)
        self.run(task.done, limit_s, f"{command.__name__} does not end")
        result: T = task.result()
        return result

    async def plan(self, steps: int) -> dict[str, Any]:
        """What `p2pnet plan` says about a job."""
        graph, batch = self.setup.graph, self.setup.batch
        return await auto_settings.plan(
            self.user.session,
            graph,
            batch,
            sample_tokens=graph.max_length,
            job_samples=steps * batch,
        )

    async def submit(self) -> AsyncNetwork:
        """Uploads the network's initial states, as an import does."""
        graph = self.setup.graph
        states = stand_ins.initial_states(graph, self.setup.scale)
        info = await submission.submit(self.user.session, graph, OWNER_KEY, states)
        return AsyncNetwork(self.user, info)

    async def begin_job(
        self, network: AsyncNetwork, steps: int, validate_every: int = 0, held_out: int = 0
    ) -> None:
        """Starts a detached job, whose steps must be a multiple of 10.

        Args:
            held_out: the samples of each validation; by default one batch.
        """

        def samples(count: int) -> Any:
            tokens = np.arange(_SAMPLE_TOKENS)
            data = write_samples([(tokens, None)] * count, workload.VOCABULARY)
            return data.x, data.y

        batch, options = self.setup.batch, dict[str, Any]()
        if validate_every:
            options = {"validation": samples(held_out or batch), "validate_every": validate_every}
        data, epochs = samples(_DATASET_BATCHES * batch), steps // _DATASET_BATCHES
        await network.begin_job(data, epochs=epochs, batch_size=batch, **options)

    # Membership

    def views(self) -> Sequence[MemberView]:
        """The live members, ordered by peer id."""
        self._sorted = self._sorted or tuple(self._views[peer] for peer in sorted(self._views))
        return self._sorted

    def alive(self) -> Sequence[str]:
        """See `View`."""
        return [view.peer_id for view in self.views()]

    def join(self, computer: Computer) -> str:
        """Adds a volunteer, and returns its id."""
        peer_id = self._add(self.world.machine(), computer).peer_id
        self._tell_trusted(peer_id, is_alive=True)
        return peer_id

    def stall(self, machine: Machine, seconds: float) -> None:
        """Suspends a node or the client. A node soon counts as failed, until it is back."""
        machine.pause()
        self.world.after(seconds, machine.resume)
        if machine.peer_id in self.nodes:
            self.world.after(DETECTION_S, self._detect, machine)
            self.world.after(seconds + 1.0, self._detect, machine)

    def _detect(self, machine: Machine) -> None:
        peer_id = machine.peer_id
        if machine.running == (peer_id in self._views):
            return
        if machine.running:
            self._views[peer_id] = view_of(self.members[peer_id])
        else:
            del self._views[peer_id]
        self._sorted = ()
        self._tell_trusted(peer_id, is_alive=machine.running)

    def _tell_trusted(self, peer_id: str, *, is_alive: bool) -> None:
        """Only the trusted nodes, which are the first watchers, act on changes of membership."""
        for node, watcher in zip(self.trusted, self.watchers, strict=False):
            if node.peer_id != peer_id:
                node.machine.after(0.0, watcher, peer_id, is_alive)

    def _add(self, machine: Machine, computer: Computer) -> _Node:
        setup = self.setup
        up, down = (round(mbit * 1e6 / 8) for mbit in (computer.up_mbit, computer.down_mbit))
        machine.limit_bandwidth(up, down)
        cpu = self.meter.cpus[machine.peer_id] = Cpu(self.world, setup.cores, computer.speedup)
        node = _Node(machine, self, cpu)
        node.store.bytes_max = computer.disk_bytes // setup.scale
        store, scaled_room = node.store, node.store.room_bytes
        store.room_bytes = lambda without: setup.scale * scaled_room(without)  # type: ignore[method-assign]
        samples_per_s = computer.speedup * min(1.0, setup.cores) / setup.costs.sample_s
        capabilities = Capabilities(
            cpus=1.0,
            memory_bytes=_PLENTY_BYTES,
            disk_bytes=computer.disk_bytes,
            matmul_gflops=self._step_flops / setup.batch * samples_per_s / 1e9,
            up_bytes_per_s=up,
            down_bytes_per_s=down,
            hosting=True,
            fingerprint=FINGERPRINT,
            community=self.community.community_id,
            charter_version=1,
        )
        record = build_member_record(
            machine.key,
            incarnation=1,
            sequence=1,
            addrs=machine.addrs,
            grpc_targets=("127.0.0.1:1",),  # never dialled: the simulator routes by peer id
            capabilities=capabilities,
        )
        member = Member(node.peer_id, State.ALIVE, record, self.world.now)
        self.members[node.peer_id], self._views[node.peer_id] = member, view_of(member)
        self._sorted = ()
        return node

    def _replace_later(self) -> None:
        volunteers = len(self.setup.computers) - self.setup.trusted
        self.world.after(
            self._rng.expovariate(self.setup.leaving * volunteers / 3600), self._replace
        )

    def _replace(self) -> None:
        machines = [node.machine for node in self.nodes.values() if node.machine.alive]
        leaving = self._rng.choice(machines[self.setup.trusted :])
        leaving.kill()
        self.world.after(DETECTION_S, self._detect, leaving)
        self.join(Computer())
        self._replace_later()

    # The DHT

    async def find(self, key: bytes, timeout_s: float) -> Sequence[OpenRecord]:
        """See `Records`."""
        return sorted(self._records.get(key, {}).values(), key=lambda record: -record.term)

    async def keep(self, key: bytes, make: Callable[[], common_pb2.Signed]) -> int:
        """See `Records`."""
        record = open_record(make(), key, self.trusted[0].machine.wall_ms)
        self._records.setdefault(key, {})[record.author] = record
        return 1

    def drop(self, key: bytes) -> None:
        """See `Records`. Records do not expire."""


class _Node(SimulatedPNode):
    def __init__(self, machine: Machine, swarm: Swarm, cpu: Cpu) -> None:
        self.roster, self.joined, self.cpu = swarm, swarm.community, cpu
        self._feeding: Feeding | None = None
        super().__init__(
            machine,
            swarm,
            swarm,
            swarm.nodes,
            compute=partial(MeteredCompute, swarm.meter),
            memory_bytes=_PLENTY_BYTES,
        )
        self.server.caller = self._called

    def members(self) -> Sequence[MemberView]:
        return self.roster.views()

    def member_record(self) -> common_pb2.Signed:
        return self.roster.members[self.peer_id].member_record.signed

    def emit(self, event: str, **fields: Any) -> None:
        if self.peer_id in self.roster.community.trusted:
            self.roster.events.append({**fields, "event": event, "at": self.machine.world.now})
        if event == "claimed" and self._feeding is None:
            connect = partial(MemberSession, cast(Any, self))
            feeding = self._feeding = Feeding(connect, self.keypair)
            self.orchestrator.feeds(lambda jobs: self.begin(feeding.feed_only(jobs)))

    @property
    def standings(self) -> Any:
        verifier: Any = self.orchestrator._node_verifier()
        return verifier.standings.table

    def grant_standing(self, peer_id: str) -> None:
        self.standings.grant(peer_id, observed_group(self.seen_at(peer_id)))

    def _called(self, peer_id: str, timeout_s: float) -> Caller:
        for cpu in filter(None, (self.cpu, self.roster.meter.cpus.get(peer_id))):
            cpu.work(CALLS, CALL_S)
        return Caller(peer_id, timeout_s, ip_group=observed_group(self.seen_at(peer_id)))
