"""The CPU time of a community's work: measured here, and charged in the simulator."""

from __future__ import annotations

import asyncio
import hashlib
import io
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeVar
from unittest.mock import patch

import numpy as np
import torch
import zstandard

from benchmarks.community.workload import LENGTH, VOCABULARY, write_model
from p2pnet.compute.state import PARAM, encode_state, view_state
from p2pnet.data.packing import pack
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.round_needs import trained_values
from p2pnet.graph.spec import load_spec
from p2pnet.language.checkpoints.random_weights import RandomWeights
from p2pnet.language.import_export import network_of
from p2pnet.language.models.families import design
from p2pnet.language.models.pretraining import pretraining_files, pretraining_optimizer
from p2pnet.rounds.algorithm import outer_step, update_comparison
from p2pnet.rounds.algorithm.outer_optimizer import OuterOptimizer
from p2pnet.rounds.algorithm.outer_step import OuterStep
from p2pnet.sim.community.members import FINGERPRINT
from p2pnet.testing.environment.bandwidth import SharedLink
from p2pnet.testing.environment.event_loop import ProcessLoop, running
from p2pnet.testing.environment.world import World
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.training import local_trainer

T = TypeVar("T")

TRAINING, UPDATES, BYTES, CALLS = "inner steps", "updates and outer steps", "bytes", "calls"
CALL_S = 0.003  # at each end of a gRPC call, with its handler, in a node with cold caches
_PER_PARAMETER = {
    "encode_pseudo_gradient": outer_step,
    "check_update": outer_step,
    "is_near": update_comparison,
    "apply_delta": outer_step,
    "inspect": OuterStep,
}
_NS = 1e9
_HEADER_BYTES = 64  # a state without tensors has no more


@dataclass(frozen=True)
class Costs:
    """Seconds of one core, except that steps and samples use all cores.

    Attributes:
        step_s, sample_s: an inner step takes the first, and the second for each sample.
        per_parameter: by function; "load" and "save" begin and end an inner loop.
        byte_s: hashing; compression takes about as long.
    """

    step_s: float
    sample_s: float
    per_parameter: Mapping[str, float]
    byte_s: float


def graph_of(config: Mapping[str, Any]) -> CompiledGraph:
    """A model's network for rounds, without its weights."""
    with TemporaryDirectory() as folder:
        files = {file.name: file.read_text() for file in write_model(Path(folder, "m")).iterdir()}
    model = RandomWeights(pretraining_files(config, files), 0)
    optimizer = pretraining_optimizer(model.config, None)
    graph, _ = network_of(
        model,
        "model",
        0,
        "",
        ["*"],
        optimizer,
        rounds={"steps": "auto"},
    )
    return graph


def adapter_of(config: Mapping[str, Any], weights: str, rank: int = 8) -> CompiledGraph:
    """A community's default adapter of a model, whose frozen `weights` have this format."""
    spec = design(config, config["max_position_embeddings"]).spec
    base = load_spec({"name": "base", "weights": weights, **spec})
    return with_adapters(base, Adaptation(rank, rounds="auto"))


def measure(graph: CompiledGraph, batch: int, repeats: int = 1) -> Costs:
    """Times each kind of work in this thread, and returns the medians."""
    torch.set_num_threads(1)  # as in a node; waiting for a second thread would count as work
    times: dict[str, list[float]] = {}

    def timed(name: str, function: Callable[..., T], *args: Any) -> T:
        began = time.thread_time()
        result = function(*args)
        times.setdefault(name, []).append(time.thread_time() - began)
        return result

    inner = outer_step.local_graph(graph, "", 0)
    before = local_trainer.LocalTrainer(inner, {}, 0).states()
    weights = {f"{v}/{k}": a for v in before for k, a in view_state(before[v])[0].items()}
    weights = {key: array for key, array in weights.items() if f"/{PARAM}" in key}
    x, y = np.random.default_rng(0).integers(VOCABULARY, size=(2, batch, LENGTH))
    for _ in range(repeats):
        trainer = timed("load", local_trainer.LocalTrainer, inner, before, 0)
        trainer.step(pack(inner, x[:1], y[:1]))  # creates the optimizer's state
        timed("sample", trainer.step, pack(inner, x[:1], y[:1]))
        timed("batch", trainer.step, pack(inner, x, y))
        after = timed("save", trainer.states)
        encode = outer_step.encode_pseudo_gradient
        update = timed(encode.__name__, encode, inner, before, after, 0)
        timed("check_update", outer_step.check_update, graph, before, update)
        timed("is_near", update_comparison.is_near, graph, before, update, update)
        optimizer = OuterOptimizer(graph, 0, 1)
        outer = OuterStep(optimizer, before)
        timed("inspect", outer.inspect, "", 1, io.BytesIO(update))
        vnodes = outer_step.trained(graph)
        timed("outer step", list, map(outer.apply, vnodes, map(before.__getitem__, vnodes)))
        timed("apply_delta", outer_step.apply_delta, weights, encode_state(outer.delta, 1))
        timed("hash", hashlib.sha256, update)
        timed("compress", zstandard.compress, update, 1)
    took = {name: statistics.median(each) for name, each in times.items()}
    sample_s = (took.pop("batch") - took["sample"]) / (batch - 1)
    step_s = max(0.0, took.pop("sample") - sample_s)
    byte_s = (took.pop("hash") + took.pop("compress")) / 2 / len(update)
    return Costs(step_s, sample_s, {k: s / trained_values(graph) for k, s in took.items()}, byte_s)


class Cpu:
    """A machine's processor in virtual time, which concurrent work shares.

    Args:
        cores: how many it has, or its share of one.
        speedup: of inner steps, by a GPU.

    Attributes:
        busy_s: by kind of work, how long it would have occupied all cores.
    """

    def __init__(self, world: World, cores: float, speedup: float = 1.0) -> None:
        self.busy_s: Counter[str] = Counter()
        self._world, self._cores, self.speedup = world, cores, speedup
        self._queue = SharedLink(world, _NS)

    def work(self, kind: str, seconds: float, done: Callable[[], None] = lambda: None) -> None:
        """Calls `done` after some work; see `Costs`."""
        seconds /= self.speedup if kind == TRAINING else 1.0
        all_cores_s = seconds / (min(1.0, self._cores) if kind == TRAINING else self._cores)
        self.busy_s[kind] += all_cores_s  # type: ignore[assignment]
        ends_at = self._world.now + seconds
        self._queue.carry(
            round(all_cores_s * _NS), lambda: self._world.at(max(ends_at, self._world.now), done)
        )


class Meter:
    """Charges work to the CPU of the simulated machine that does it.

    Args:
        parameters: the trained ones. Each byte of a blob stands for `scale` real ones.

    Attributes:
        cpus: by peer; other machines are infinitely fast.
    """

    def __init__(self, costs: Costs, parameters: int, scale: int) -> None:
        self.costs, self.cpus = costs, dict[str, Cpu]()
        self._parameters, self._scale = parameters, scale
        self._owed: list[tuple[str, float]] = []

    @contextmanager
    def charging(self) -> Iterator[None]:
        """Instruments the work of rounds, within the `with` block."""

        def in_thread(loop: ProcessLoop, executor: object, call: Any) -> Any:
            return self.run(loop, call)

        def outer_step_of_vnode(*args: Any) -> Any:
            state, delta = apply(*args)
            if values := self._scale * sum(each.size for each in delta.values()):
                self.owe(UPDATES, self.costs.per_parameter["outer step"] * values)
            return state, delta

        apply = OuterOptimizer.apply
        with ExitStack() as stack:
            for name, owner in _PER_PARAMETER.items():
                stack.enter_context(patch.object(owner, name, self._metered(owner, name)))
            stack.enter_context(patch.object(OuterOptimizer, "apply", outer_step_of_vnode))
            stack.enter_context(patch.object(ProcessLoop, "run_in_executor", in_thread))
            yield

    def owe(self, kind: str, seconds: float) -> None:
        """Adds to the time of the call that is running."""
        self._owed.append((kind, seconds))

    def owe_per_parameter(self, name: str) -> None:
        """Like `owe`, for a key of `Costs.per_parameter`."""
        self.owe(UPDATES, self.costs.per_parameter[name] * self._parameters)

    def run(self, loop: ProcessLoop, call: Callable[[], T]) -> asyncio.Future[T]:
        """Makes a call now, and delivers its result once the CPU would have computed it."""
        future: asyncio.Future[T] = loop.create_future()
        self._owed = []
        try:
            result = call()
        except Exception as error:
            future.set_exception(error)
            return future
        if not self._owed and (size_bytes := _bytes_processed(call, result)) > _HEADER_BYTES:
            self.owe(BYTES, size_bytes * self._scale * self.costs.byte_s)
        cpu, owed = self.cpus.get(loop.machine.peer_id), self._owed

        def deliver() -> None:
            if not future.done():
                future.set_result(result)

        def go_on() -> None:
            if cpu is not None and owed:
                cpu.work(*owed.pop(), go_on)
            else:
                loop.machine.dispatch(loop.machine.boots, loop.enter, deliver)

        go_on()
        return future

    def _metered(self, owner: object, name: str) -> Callable[..., Any]:
        function = getattr(owner, name)

        def metered(*args: Any, **more: Any) -> Any:
            self.owe_per_parameter(name)
            if name == "inspect":  # adding that update to the mean takes no longer
                self.owe_per_parameter(name)
            return function(*args, **more)

        return metered


def _bytes_processed(call: Any, result: object) -> int:
    """How much a call in a thread has hashed, compressed, read or written."""
    arguments = (*getattr(call, "args", ()), result)
    return max(
        len(data) if isinstance(data := getattr(each, "data", each), bytes) else 0
        for each in arguments
    )


class MeteredCompute(ComputePool):
    """Computes inline, and waits for the virtual time that a `Meter` charges."""

    def __init__(self, meter: Meter) -> None:
        super().__init__()
        self.fingerprint, self._meter = FINGERPRINT, meter

    async def warm(self) -> None:
        """Does nothing, since torch is not used."""

    async def run(self, fn: Callable[..., T], *args: Any) -> T:
        return await self._meter.run(running(), lambda: fn(*args))
