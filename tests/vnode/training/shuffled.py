"""Runs the step cores of a network in one process, with reordered, duplicated and delayed messages.

`Shuffled` carries out effects as the hosts' shells do, with one compute queue per host, and decides
a step when all hosts have reported it. The computation is up to `compute`, so that the same driver
runs with hashes and with torch.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import TARGET
from p2pnet.graph.stages import stages_of
from p2pnet.v1 import common_pb2 as pb
from p2pnet.vnode.training.step import StepCore
from p2pnet.vnode.training.step_events import (
    ActivationArrived,
    Arrival,
    Decided,
    Effect,
    Event,
    Metrics,
    PartsArrived,
    Refuse,
    Report,
    RunApply,
    RunBackward,
    RunForward,
    RunParts,
    RunSave,
    SendActivations,
    SendGradients,
    Sent,
    arrival_of,
    pace_of,
)

TERM = 3
Run = RunForward | RunBackward | RunParts | RunApply | RunSave


@dataclass
class Shuffled:
    """Trains up to `last_step`. If `rng` is None, each message is delivered once and in order.

    `hosts` maps a host to its VNodes. `squares` returns a host's squared gradient norms. The steps
    in `apart` train single subgraphs.
    """

    graph: CompiledGraph
    hosts: Mapping[str, Sequence[str]]
    compute: Callable[[str, Run], Event | None]
    batch: Callable[[int, int, str], object]  # step, micro-batch, network input
    samples: Callable[[int], int]  # of a step's whole batch
    rng: random.Random | None = None
    base_step: int = 0
    core_type: type[StepCore] = StepCore
    squares: Callable[[str, int], list[float]] | None = None
    seen: Callable[[object], object] = lambda payload: payload  # the wire's round trip
    events_max: int = 400_000
    apart: Collection[int] = ()
    packs: Callable[[int], int] = lambda step: 0  # of a step, in a packed network
    mail: list[tuple[str, Event]] = field(default_factory=list)
    log: dict[str, list[Run]] = field(default_factory=dict)
    metrics: dict[int, Metrics] = field(default_factory=dict)
    busy: int = 0
    most_ahead: int = 0  # the most steps applied before being decided

    def __post_init__(self) -> None:
        self.stages = {host: stages_of(self.graph, vnodes) for host, vnodes in self.hosts.items()}
        self.cores = {
            host: self.core_type(
                self.graph.name, stages, pace_of(self.graph), term=TERM, base_step=self.base_step
            )
            for host, stages in self.stages.items()
        }
        self.host_of = {
            node: host
            for host, vnodes in self.hosts.items()
            for vnode in vnodes
            for node in self.graph.entries(vnode)
        }
        self.queues: dict[str, deque[Run]] = {host: deque() for host in self.cores}
        self.log = {host: [] for host in self.cores}
        self.reports: dict[int, list[str]] = {}
        self.decided = self.fed = self.base_step
        self.last_step = self.base_step
        self.norms: dict[int, float] = {}

    def train(self, steps: int) -> None:
        """Trains more steps. Raises AssertionError on a deadlock or a broken invariant."""
        self.last_step += steps
        self._feed()
        for _ in range(self.events_max):
            if not self._one_event():
                break
        else:
            raise AssertionError("the network never comes to rest")
        for host, core in self.cores.items():
            assert core.applied_step == self.last_step, f"{host} is stuck"
            assert not core._sizes, "something is kept for nothing"
            assert not core._parts
            assert not any(inbox.payloads for line in core._pipeline for inbox in line.inboxes)

    def _one_event(self) -> bool:
        ready = [host for host, queue in self.queues.items() if queue]
        if not ready and not self.mail:
            return False
        pick = self.rng.randrange(len(ready) + len(self.mail)) if self.rng else 0
        if pick < len(ready):
            host = ready[pick]
            run = self.queues[host].popleft()
            result = self.compute(host, run)
            if result is not None:
                self._handle(host, result)
            return True
        host, event = self.mail[pick - len(ready)]
        if self._handle(host, event):
            self.busy += 1  # it stays queued
            if not self.rng:
                self.mail.append(self.mail.pop(pick - len(ready)))
        elif isinstance(event, Sent) or not self.rng or self.rng.random() < 0.7:
            del self.mail[pick - len(ready)]  # otherwise it is duplicated
        return True

    def _handle(self, host: str, event: Event) -> bool:
        core = self.cores[host]
        if isinstance(event, Arrival) and not core.wants(event):
            event = replace(event, payload=b"never decoded")
        effects = core.handle(event, 0.0)
        core.check()
        self.most_ahead = max(self.most_ahead, core.applied_step - self.decided)
        assert core.pace.ahead or core.applied_step <= self.decided
        busy = False
        for effect in effects:
            if isinstance(effect, Refuse):
                assert effect.code == pb.REFUSAL_CODE_BUSY, effect
                busy = True
            else:
                self._carry_out(host, effect)
        return busy

    def _carry_out(self, host: str, effect: Effect) -> None:
        match effect:
            case RunForward() | RunBackward() | RunParts() | RunApply() | RunSave():
                self.queues[host].append(effect)
                self.log[host].append(effect)
            case SendActivations():
                outputs = self.stages[host][effect.stage].outputs
                for out, payload in zip(outputs, effect.tensors, strict=True):
                    self._post(arrival_of(TERM, out, effect, self.seen(payload)))
                at = effect.stage, effect.step, effect.micro_batch
                self.mail.append((host, Sent(*at, micro_batches=effect.micro_batches)))
            case SendGradients():
                wanted = self.stages[host][effect.stage].gradients_out
                for edge, payload in zip(wanted, effect.tensors, strict=True):
                    # summed into another gradient
                    seen = None if payload is None else self.seen(payload)
                    self._post(arrival_of(TERM, edge, effect, seen))
            case Report():
                self._report(host, effect)
            case _:
                raise AssertionError(effect)

    def _post(self, event: Arrival) -> None:
        self.mail.append((self.host_of[event.node], event))

    def _report(self, host: str, report: Report) -> None:
        reports = self.reports.setdefault(report.step, [])
        assert host not in reports, "a step is reported once"
        reports.append(host)
        if report.metrics is not None:
            self.metrics[report.step] = report.metrics
        if self.squares is not None:
            self._squares(host, report.step)
        while len(self.reports.get(self.decided + 1, [])) == len(self.cores):
            self.decided += 1
            if self.squares is not None:
                self.norms[self.decided] = math.sqrt(math.fsum(self._found.pop(self.decided)))
            for other in self.cores:
                self.mail.append((other, Decided(TERM, self.decided, self._newest())))
            self._feed()

    def _squares(self, host: str, step: int) -> None:
        assert self.squares is not None
        if not hasattr(self, "_found"):
            self._found: dict[int, list[float]] = {}
        self._found.setdefault(step, []).extend(self.squares(host, step))

    def _newest(self) -> tuple[float, ...]:
        if not self.graph.clip_norm:
            return ()
        steps = range(self.decided - self.graph.staleness, self.decided + 1)
        return tuple(self.norms[step] for step in steps if step in self.norms)

    def _feed(self) -> None:
        while self.fed < min(self.last_step, self.decided + self.graph.window):
            self.fed += 1
            if self.fed in self.apart:
                for host in self.cores:
                    step = PartsArrived(TERM, self.fed, host, self.decided, self._newest())
                    self.mail.append((host, step))
                continue
            packs = self.packs(self.fed)
            for name in (*self.graph.inputs, TARGET):
                for node, slot in self.graph.consumers(name):
                    for micro_batch in range(packs or self.graph.micro_batches):
                        event = ActivationArrived(
                            TERM, self.fed, micro_batch, node, name, slot,
                            self.batch(self.fed, micro_batch, name), b"", self.decided,
                            self.samples(self.fed), self._newest(), micro_batches=packs,
                        )  # fmt: skip
                        self._post(event)
