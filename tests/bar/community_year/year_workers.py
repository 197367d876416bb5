"""A model of a member's side of rounds: it answers like `CommunityWorker`, but only takes the time.

An update is a digest. Its first half stands for its value, which honest machines agree on within
the tolerance; its second half for its last bits. Polls wait for news far longer than real ones.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair, sha256
from p2pnet.hops.refusals import DRAINING
from p2pnet.log.history import History
from p2pnet.orchestrator import controller_events as m
from p2pnet.records.observed_addresses import sign_observed_address
from p2pnet.rounds import rounds
from p2pnet.rounds.algorithm.assignments import Assignment, assignment_in, assignment_of
from p2pnet.testing.environment.scheduler import Scheduler
from p2pnet.v1.common_pb2 import BlobRef
from p2pnet.v1.pnode_pb2 import (
    Inspected,
    Inspection,
    RoundReply,
    RoundRequest,
    RoundStart,
    UpdateReport,
)

# The third has no fused multiply-add, so even its optimizer steps round differently.
CPUS = "aaaaaaa000000001", "aaaaaaa000000002", "bbbbbbb000000003"
SAMPLE_S = 180.0  # at speed 1
# The transfers of 130 million parameters over home links.
LOAD_S, WEIGHTS_S, DELTA_S, UPDATE_S, OUTER_STEP_S = 60.0, 200.0, 60.0, 60.0, 30.0
STATE_BYTES = 500_000_000
PROGRESS_S = 900.0  # between a trusted node's reports, without which it counts as stalled
_VALUE = 16  # bytes of a digest


@dataclass(frozen=True)
class Software:
    """A version of p2pnet. Those with other `rules` get results beyond the tolerance."""

    name: str
    rules: int


class Surroundings(Protocol):
    """What a worker needs of its community."""

    world: Scheduler
    log: History
    workers: dict[str, Worker]
    trusted: tuple[str, ...]

    def answer(self, event: m.HostReplied | m.HostFailed) -> None: ...

    def began(self, worker: Worker, takes_s: float) -> None: ...

    def finished(self, worker: Worker, report: UpdateReport) -> None: ...


@dataclass(eq=False)
class _Work:
    """Work that `key` identifies. It has a `result` once it is done."""

    key: object
    result: RoundReply | None = None


@dataclass(eq=False)
class _Loop(_Work):
    """An inner loop of `steps` steps, which `task` describes."""

    task: UpdateReport = field(default_factory=UpdateReport)
    assignment: Assignment = field(default_factory=lambda: Assignment(1, 1))
    steps: int = 0
    began: float = math.inf


class Worker:
    """A member's machine.

    Attributes:
        speed: from 1 to 10.
        error: returns what its hardware adds to an inner loop; nothing unless it is faulty.
        loops: how many inner loops it has begun, including replays.
        since: when it was switched on, or has resumed.
    """

    def __init__(
        self, around: Surroundings, key: KeyPair, speed: float, cpu: str, software: Software
    ) -> None:
        self.key, self.peer_id, self.speed = key, key.peer_id, speed
        self.cpu, self.software = cpu, software
        self.error: Callable[[], bytes] = bytes
        self.is_on = self.is_paused = False
        self.loops, self.since = 0, 0.0
        self._around, self._world = around, around.world
        self._poll: m.CallHost | None = None
        self._work: dict[str, _Work] = {}
        self._running: _Loop | None = None
        self._inspections: dict[bytes, _Work] = {}
        self._made: dict[bytes, dict[str, BlobRef]] = {}  # the states of outer steps, by base
        self._held = b""

    @property
    def is_computing(self) -> bool:
        return self._running is not None

    @property
    def is_loaded(self) -> bool:
        """Whether it has had the time to load the job since it started."""
        return self._world.now > self.since + LOAD_S + WEIGHTS_S

    def stop(self) -> None:
        """Drops all work, once it is paused or switched off."""
        self._work, self._inspections, self._running, self._held = {}, {}, None, b""
        if (poll := self._poll) is not None:
            self._poll = None
            self.call(poll)

    def call(self, call: m.CallHost) -> None:
        """Takes the orchestrator's `RoundRequest`."""
        request = call.request
        if not self.is_on:
            self._around.answer(m.HostFailed(call, "it does not answer"))
        elif self.is_paused:
            self._around.answer(m.HostFailed(call, "this peer has paused", DRAINING))
        elif request.wrap_up:
            self._wrap_up()
        elif request.wake:
            self._reply()
        elif request.challenge:
            witness = self._around.workers[self._around.trusted[0]].key
            sighting = sign_observed_address(witness, self.peer_id, "127.0.0.1", request.challenge)
            self._around.answer(m.HostReplied(call, RoundReply(observed_address=sighting)))
        else:
            self._poll = call
            self._advance(request)
            work = [*self._work.values(), *self._inspections.values()]
            results = [each.result for each in work if each.result is not None]
            if len(results) == len(work) or any(result.ByteSize() for result in results):
                self._reply()
            elif self.peer_id in self._around.trusted:
                self._world.after(PROGRESS_S, lambda: self._poll is call and self._reply())

    def _advance(self, request: RoundRequest) -> None:
        """Starts the requested work, and cancels other work."""
        self._timed("load", request.job, LOAD_S, RoundReply)
        starts, base = {each.digest: each for each in request.starts}, request.start_digest
        if base in starts and not request.publish:
            is_behind = self._held not in starts
            takes_s = 0.0 if self._held == base else WEIGHTS_S if is_behind else DELTA_S
            self._timed("fetch", base, takes_s, lambda: self._hold(base))
        elif "fetch" in self._work and self._work["fetch"].key not in starts:
            del self._work["fetch"]
        replay = request.replay if request.HasField("replay") else None
        self._loop("replay", replay and (replay, request.stability_test), replay)
        own = assignment_in(request)
        self._loop("train", own and (base, own), own and _task(base, own))
        outer = (request.new_step, list(request.reports)) if request.over else None
        wanted = base if request.publish else outer
        self._timed("aggregate", wanted, OUTER_STEP_S, lambda: self._aggregate(request))
        copy = request.commit or None
        self._timed("copy", copy, WEIGHTS_S, lambda: RoundReply(states=self._made[request.commit]))
        self._inspect(request)
        self._compute_next()

    def _is_new(self, kind: str, key: object) -> bool:
        if kind in self._work and self._work[kind].key != key:
            cancelled = self._work.pop(kind)
            self._running = None if cancelled is self._running else self._running
        return key is not None and kind not in self._work

    def _timed(self, kind: str, key: object, takes_s: float, make: Callable[[], Any]) -> None:
        def finish() -> None:
            if self._work.get(kind) is work:
                was_behind, work.result = not self._held, make()
                self._compute_next()
                if kind != "fetch" or was_behind:
                    self._reply()

        if self._is_new(kind, key):
            work = self._work[kind] = _Work(key)
            self._world.after(takes_s, finish)

    def _hold(self, base: bytes) -> RoundReply:
        self._held = base
        return RoundReply()

    def _reply(self) -> None:
        if (poll := self._poll) is None:
            return
        self._poll = None
        reply = RoundReply(
            fingerprint=self.cpu, software=self.software.name, loaded_start=self._held
        )
        reply.ready = self._work["load"].result is not None
        if isinstance(own := self._work.get("train"), _Loop) and own.began < self._world.now:
            reply.seconds = self._world.now - own.began
            reply.steps = min(own.steps, int(reply.seconds / self._step_s(own)))
            reply.micro_batches = int(reply.seconds * self.speed / SAMPLE_S)
        for work in self._work.values():
            if work.result is not None:
                reply.MergeFrom(work.result)
        for index, work in enumerate(self._inspections.values()):
            if work.result is not None:
                reply.inspected.append(work.result.inspected[0])
                reply.inspected[-1].index = index
        self._around.answer(m.HostReplied(poll, reply))

    # Inner loops, one at a time

    def _loop(self, kind: str, key: object, task: UpdateReport | None) -> None:
        if self._is_new(kind, key) and task is not None:
            self._work[kind] = _Loop(key, None, task, assignment_of(task), task.steps)

    def _step_s(self, loop: _Loop) -> float:
        assigned = loop.assignment
        return assigned.samples_in(assigned.steps) / assigned.steps * SAMPLE_S / self.speed

    def _compute_next(self) -> None:
        waiting = [each for each in self._work.values() if each.result is None]
        loops = [each for each in waiting if isinstance(each, _Loop)]
        if self._running is not None or not loops:
            return
        loop = loops[0]
        if self._work["load"] in waiting:
            return
        if (fetch := self._work.get("fetch")) in waiting and not (
            self._held and loop.task.start_digest != fetch.key
        ):
            return
        self._running, loop.began = loop, self._world.now
        self.loops += 1
        self._world.after(loop.steps * self._step_s(loop), self._finish, loop)
        self._around.began(self, loop.steps * self._step_s(loop))

    def _wrap_up(self) -> None:
        if isinstance(loop := self._work.get("train"), _Loop) and loop.result is None:
            done = max(0.0, self._world.now - loop.began) / self._step_s(loop)
            loop.steps = min(loop.steps, max(1, round(done)))
            if loop is self._running:
                self._world.after(
                    max(0.0, loop.steps - done) * self._step_s(loop), self._finish, loop
                )

    def _finish(self, loop: _Loop) -> None:
        if loop is not self._running:
            return
        task, self._running = loop.task, None
        author = task.trainer or self.peer_id
        given = (
            task.start_digest,
            author,
            loop.assignment,
            loop.steps,
            self.software.rules,
            self.error(),
        )
        value = sha256(repr(given).encode())[:_VALUE]
        digest = value + sha256(f"{self.cpu}{self.software.name}".encode())[_VALUE:]
        report = UpdateReport(
            network_id=self._around.log.network_id, loss=1.0, fingerprint=self.cpu
        )
        report.MergeFrom(task)
        report.steps, report.update.digest = loop.steps, digest
        report.answers = loop.assignment.samples_in(loop.steps)
        report.software = self.software.name
        signed = self.key.sign(keys.ROUND_UPDATE, report.SerializeToString(deterministic=True))
        loop.result = RoundReply(repeated=signed) if task.trainer else RoundReply(report=signed)
        if task.trainer and (first := loop.key[1]).payload:  # a test of stability
            is_stable = _is_near(report, UpdateReport.FromString(first.payload))
            loop.result = RoundReply(repeated=first, unstable=not is_stable)
        self._around.finished(self, report)
        self._reply()
        self._compute_next()

    # The aggregator

    def _inspect(self, request: RoundRequest) -> None:
        """Inspections end on a grid, so that several share a reply."""
        before, self._inspections = self._inspections, {}
        for asked in request.inspect:
            key = asked.report.signature + asked.reference.signature
            self._inspections[key] = before.get(key) or _Work(asked)
        if self._inspections.keys() - before.keys():
            new = [work for key, work in self._inspections.items() if key not in before]
            self._world.at((self._world.now // UPDATE_S + 1) * UPDATE_S, self._inspected, new)

    def _inspected(self, ended: list[_Work]) -> None:
        for work in ended:
            asked = work.key
            assert isinstance(asked, Inspection)
            report, reference = (
                UpdateReport.FromString(e.payload) for e in (asked.report, asked.reference)
            )
            holder = self._around.workers[keys.peer_id_of(asked.report.public_key)]
            is_held = holder.is_on or (asked.HasField("reference") and not report.trainer)
            found = Inspected(held=is_held, near=is_held and _is_near(report, reference))
            work.result = RoundReply(inspected=[found])
        self._world.after(0.0, self._reply_if_inspected)

    def _reply_if_inspected(self) -> None:
        if any(work.result is not None for work in self._inspections.values()):
            self._reply()

    def _aggregate(self, request: RoundRequest) -> RoundReply:
        log, weights = self._around.log, [BlobRef(digest=bytes(32))]
        if request.publish:
            start = RoundStart(
                step=request.after_step, digest=request.start_digest, weights=weights
            )
        else:
            digest = sha256(b"".join(each.signature for each in request.reports))
            states = stored(log.states, digest, self._around.trusted)
            start = RoundStart(
                step=request.new_step,
                digest=rounds.start_digest_of(request.new_step, states, rounds.job_statements(log)),
                previous=UpdateReport.FromString(request.reports[0].payload).start_digest,
                weights=weights,
            )
            listed = {each.digest for each in request.starts}
            self._made = {base: self._made[base] for base in self._made if base in listed}
            self._made[start.digest] = states
        self._held = start.digest
        return RoundReply(start=start)


def stored(vnodes: Any, digest: bytes, holders: tuple[str, ...]) -> dict[str, BlobRef]:
    """References to states that do not exist."""
    size_bytes = STATE_BYTES // len(vnodes)
    return {each: BlobRef(digest=digest, size_bytes=size_bytes, holders=holders) for each in vnodes}


def _task(base: bytes, own: Assignment) -> UpdateReport:
    return UpdateReport(
        start_digest=base, steps=own.steps, samples=own.samples, assignment=own.to_proto()
    )


def _is_near(report: UpdateReport, reference: UpdateReport) -> bool:
    return report.update.digest[:_VALUE] == reference.update.digest[:_VALUE]
