"""Runs the shipped `Controller` of a community's network among modelled workers, without I/O.

It makes every decision on rounds, verification, standings and the log's entries. Appends are
decided at once, membership is exact, and the orchestrator hosts the network itself.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cache
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from memory_wire import keypair_of
from year_workers import CPUS, Software, Worker, stored

from p2pnet.base.core import Tick
from p2pnet.base.keys import ACCEPTANCE
from p2pnet.client.submission import new_manifest
from p2pnet.community.charters import charter_actions
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import ALL
from p2pnet.graph.spec import load_spec
from p2pnet.hops.peers import MemberView
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.log.jobs import DONE, sign_end, sign_job
from p2pnet.orchestrator import controller, heartbeats
from p2pnet.orchestrator import controller_events as m
from p2pnet.records.charter import Changes
from p2pnet.records.community import Community
from p2pnet.records.manifest import Terms, network_id_of
from p2pnet.records.service import open_service, service_id_of
from p2pnet.rounds.algorithm.assignments import samples_of
from p2pnet.rounds.community.orchestrator import coordinator, polls
from p2pnet.rounds.orchestrator import participants
from p2pnet.testing.environment.machine import WALL_MS
from p2pnet.testing.environment.scheduler import Scheduler
from p2pnet.v1 import log_pb2, orchestrator_pb2, pnode_pb2, records_pb2, vnode_pb2
from p2pnet.verification.reputation import Reputation
from p2pnet.verification.standings import Standings
from p2pnet.verification.verifier_shell import NodeVerifier

HOUR_S, DAY_S = 3600.0, 86_400.0
BATCH = 8
FIRST = Software("1", rules=1)
_NAME, _OWNER = "year", keypair_of("owner")
_TOKENS, _WIDTH, _LENGTH = 32_000, 2048, 2048
_CALL_S = 0.05
# Timers that would otherwise cause nearly all events of a year. None is a penalty or a deadline.
_SELDOM = {
    coordinator: {"IDLE_POLL_S": 1200.0},
    polls: {"IDLE_POLL_S": 1200.0, "STRANGER_POLL_S": 1200.0},
    participants: {"REFUSED_S": 300.0},
    heartbeats: {"HEARTBEAT_S": 4 * HOUR_S, "IDLE_HEARTBEAT_S": 4 * 3600},
    controller: {"IMPROVE_S": 4 * HOUR_S},
}


@cache
def _graph() -> CompiledGraph:
    """130 million parameters in few VNodes, so that commits are small."""
    embed = {"num_embeddings": _TOKENS, "embedding_dim": _WIDTH}
    out = {"in_features": _WIDTH, "out_features": _TOKENS}
    return load_spec(
        {
            "name": "model",
            "inputs": {"tokens": {"shape": [_LENGTH], "dtype": "int64"}},
            "nodes": [
                {"id": "embed", "type": "Embedding", "config": embed},
                {"id": "out", "type": "Linear", "config": out},
            ],
            "loss": {"id": "loss", "type": "CrossEntropyLoss", "config": {"class_dim": -1}},
            "optimizer": {"type": "AdamW", "lr": 0.001},
            "learning": "chain",
            "max_length": _LENGTH,
            "rounds": {"steps": "auto"},
        }
    )


@contextmanager
def seldom_polls() -> Iterator[None]:
    """Needed while a `Club` runs."""
    with ExitStack() as stack:
        for module, timers in _SELDOM.items():
            stack.enter_context(patch.multiple(module, **timers))
        yield


class _Verifier(NodeVerifier):
    """A trusted node's tables, without the tasks that save and exchange them."""

    def __init__(self, club: Club, peer: str, ahead_s: float) -> None:
        self.wall_ms = lambda: WALL_MS + round(1000 * (club.world.now + ahead_s))
        self.reputation, self.standings = Reputation(), SimpleNamespace()
        self.standings.table = Standings(self.wall_ms)
        self._draw = club.world.rng_of("draws", peer).random
        seats = SimpleNamespace(seat_of=lambda peer: "", is_banned=lambda peer: False)
        self._swarm = SimpleNamespace(policy=lambda: club.community, seats=seats)


class Club:
    """A community with three trusted nodes, and its one network. Implements `Surroundings`.

    Args:
        clocks_s: by how much each trusted node's clock is ahead.
        check: the charter's.

    Attributes:
        on_event, on_loop: called with the orchestrator's events, and when an inner loop begins.
        counts: of work, commits and bytes.
    """

    def __init__(
        self, seed: int, clocks_s: tuple[float, ...] = (0.0, 0.0, 0.0), check: str = ALL
    ) -> None:
        self.world = Scheduler(seed)
        self.rng: random.Random = self.world.rng_of("club")
        self.workers: dict[str, Worker] = {}
        self.counts = Counter[str]()
        self.on_event: Callable[[str, Mapping[str, Any]], None] = lambda event, fields: None
        self.on_loop: Callable[[Worker, float], None] = lambda worker, takes_s: None
        nodes = [self.add(speed, cpu) for speed, cpu in zip((8, 6, 4), CPUS[:2] * 2, strict=False)]
        self.trusted = tuple(node.peer_id for node in nodes)
        self.verifiers = {
            peer: _Verifier(self, peer, ahead_s)
            for peer, ahead_s in zip(self.trusted, clocks_s, strict=True)
        }
        governors = [_OWNER.public_key]
        community_id = service_id_of(_NAME, 1, governors, WALL_MS)
        changes = Changes(community=community_id, trust=self.trusted, check=check)
        charter = charter_actions.begin(_NAME, governors, 1, _OWNER, WALL_MS, changes=changes)
        self.community = Community(community_id, open_service(charter))
        self._manifest = new_manifest(
            _OWNER,
            _graph(),
            Terms(allow=self.trusted, community=community_id),
            log_replicas=self.trusted,
            state_url="",
            now_ms=WALL_MS,
            nonce=b"",
        )
        self.log = History(network_id_of(self._manifest))
        self._tick_at = math.inf
        for node in nodes:
            node.is_on = True
        self.take_over(self.trusted[0])

    # What happens to it

    def add(self, speed: float, cpu: str) -> Worker:
        """A machine that is switched off."""
        worker = Worker(self, keypair_of(f"member {len(self.workers)}"), speed, cpu, FIRST)
        self.workers[worker.peer_id] = worker
        return worker

    def switch_on(self, worker: Worker) -> None:
        """Also ends a pause."""
        worker.is_on, worker.is_paused, worker.since = True, False, self.world.now
        self.feed(m.MemberJoined(worker.peer_id, self._view(worker)), Tick())

    def switch_off(self, worker: Worker) -> None:
        """The next trusted node takes over from an orchestrator."""
        worker.is_on = False
        if worker.peer_id == self.orchestrator:
            self.take_over(self.trusted[self.trusted.index(worker.peer_id) - 1])
        else:
            self.feed(m.MemberGone(worker.peer_id, "has failed"), Tick())
        worker.stop()

    def pause(self, worker: Worker, for_s: float) -> None:
        """Like `p2pnet pause --for`."""
        if worker.is_on and not worker.is_paused:
            worker.is_paused = True
            worker.stop()
            self.world.after(for_s, lambda: worker.is_on and self.switch_on(worker))

    def take_over(self, peer: str) -> None:
        """Starts a controller on a trusted node, which has the log and the standings."""
        verifier = self.verifiers[peer]
        for other in self.verifiers.values():
            verifier.standings.table.merge(other.standings.table.entries())
        self.orchestrator, self._calls = peer, dict[int, m.CallHost]()
        self.core = controller.Controller(
            self.workers[peer].key,
            self.log,
            self._manifest,
            _graph(),
            verifier=verifier,
            wall_ms=verifier.wall_ms,
        )
        self.feed(m.Begin("its orchestrator has failed", self.log.term))
        self.world.after(1.0, self._feed_job)

    def begin_job(self, steps: int) -> None:
        """A governor starts a job."""
        after_step = self.core.network.committed_step
        begin = log_pb2.JobBegin(
            dataset="0" * 32, epochs=1, batch_size=BATCH, after_step=after_step, steps=steps
        )
        now_ms = WALL_MS + round(1000 * self.world.now)
        signed = sign_job(_OWNER, self.log.network_id, now_ms, begin=begin)
        self.feed(m.StatementRequested(0, "job", signed, may_train=True))
        self.world.after(1.0, self._feed_job)

    def end_job(self, state: str) -> None:
        """Logs the job's end, as its feeder or a governor does."""
        assert self.log.job is not None
        now_ms, end = self.verifiers[self.orchestrator].wall_ms(), log_pb2.JobEnd(state=state)
        signed = sign_end(_OWNER, self.log.network_id, now_ms, self.log.job.signed, end)
        self.feed(m.StatementRequested(0, "job", signed), m.FeederDisconnected(1))

    @property
    def is_training(self) -> bool:
        return self.core.network.job is not None

    def _feed_job(self) -> None:
        if (job := self.core.network.job) is not None:
            command = orchestrator_pb2.TrainCommand()
            command.end.last_step = job.last_step
            begin = orchestrator_pb2.TrainBegin(for_job=True)
            connected = m.FeederConnected(1, self.orchestrator, begin=begin)
            self.feed(connected, m.FeederCommand(1, command))

    # As `Surroundings`

    def answer(self, event: m.HostReplied | m.HostFailed) -> None:
        if isinstance(event, m.HostReplied):
            self.counts["bytes"] += event.reply.ByteSize()
        if self._calls.pop(id(event.call), None) is not None:  # else an earlier controller's
            self._later(event)

    def began(self, worker: Worker, takes_s: float) -> None:
        self.on_loop(worker, takes_s)

    def finished(self, worker: Worker, report: pnode_pb2.UpdateReport) -> None:
        self.counts["replays"] += bool(report.trainer)
        self.counts["samples"] += 0 if report.trainer else samples_of(report)

    # The controller's shell

    def feed(self, *events: m.Event) -> None:
        """Passes events to the controller, and carries out its effects."""
        core, world = self.core, self.world
        for event in events:
            self.counts["events"] += 1
            for effect in core.handle(event, world.now):
                self._carry_out(effect)
        core.check()
        if (due := core.deadline()) is not None and due < self._tick_at:
            self._tick_at = max(due, world.now)
            world.at(self._tick_at, self._tick, self._tick_at)

    def _tick(self, due: float) -> None:
        if due == self._tick_at:
            self._tick_at = math.inf
            is_due = (self.core.deadline() or math.inf) <= self.world.now
            self.feed(*[Tick()] * is_due)

    def _later(self, event: m.Event) -> None:
        core = self.core
        self.world.after(_CALL_S, lambda: core is self.core and self.feed(event))

    def _carry_out(self, effect: m.Effect) -> None:
        match effect:
            case m.CallHost(host, request):
                self.counts["bytes"] += request.ByteSize()
                if isinstance(request, pnode_pb2.RoundRequest):
                    if not (request.wake or request.wrap_up):  # their replies are ignored
                        self._calls[id(effect)] = effect
                    self.workers[host].call(effect)
                else:
                    self._later(m.HostReplied(effect, self._hosted(host, request)))
            case m.EmitEvent(event, fields):
                self.on_event(event, fields)
            case m.Append(entry):
                for credit in parse_entry(entry).commit.contributions:
                    self.counts["counted samples"] += credit.samples
                    self.counts["counted replays"] += credit.replays
                self._later(m.Appended(entry))
            case m.ReadLog():
                self._later(m.LogRead(()))
            case m.MakePlan(purpose):
                copies = dict.fromkeys(_graph().vnodes(), (self.orchestrator,))
                members = tuple(self._view(each) for each in self.workers.values() if each.is_on)
                self._later(m.Planned(purpose, copies, "", members))
            case m.SendToFeeder(_, event) if event.HasField("done"):
                self.world.after(_CALL_S, self.end_job, DONE)
            case m.SendToFeeder(_, event) if event.HasField("refused"):
                raise AssertionError(f"the job fails: {event.refused.detail}")
            case m.Answer(_, refusal) if refusal is not None:
                raise AssertionError(f"a statement is refused: {refusal.detail}")
            case m.Stopped(_, reason):
                raise AssertionError(f"the controller stops: {reason}")

    def _hosted(self, host: str, request: Any) -> Any:
        """The reply of a host that accepts everything."""
        vnodes = _graph().vnodes()
        match request:
            case pnode_pb2.AllocateRequest(network_id=network_id, term=term):
                given = {"network_id": network_id, "host": host, "term": term}
                bodies = (records_pb2.Allocation(vnode=each, **given) for each in vnodes)
                sign = self.workers[host].key.sign
                signed = [sign(ACCEPTANCE, body.SerializeToString()) for body in bodies]
                return pnode_pb2.AllocateReply(acceptances=signed)
            case pnode_pb2.HeartbeatRequest():
                rows = [pnode_pb2.HostedVNode(vnode=each) for each in vnodes]
                return pnode_pb2.HeartbeatReply(vnodes=rows)
            case vnode_pb2.SaveRequest():
                return vnode_pb2.SaveReply(states=stored(vnodes, bytes(32), self.trusted))
        return None

    def _view(self, worker: Worker) -> MemberView:
        view = MemberView(worker.peer_id, True, True, (), 1.0, 1 << 34, 0, 1.0, 0)
        return replace(view, fingerprint=worker.cpu, community=self.community.community_id)
