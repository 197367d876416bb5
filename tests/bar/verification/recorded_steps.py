"""Records training steps of the test models, and verifies them on machines with other numerics.

As a program, it acts as another machine: it verifies the steps in a file, with two threads and
torch configured by its environment, and prints the number of comparisons and the VNodes that
differ.
"""

from __future__ import annotations

import asyncio
import json
import pickle
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import torch
from three_models import batches, graph_of
from virtual_time import InlineCompute

from p2pnet.graph.attestations import SHORT_DIGEST_BYTES, pack_result, result_name, sum_name
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.graph.settings import TARGET
from p2pnet.hops.peers import Peers
from p2pnet.hops.tensors import Array, digest_of, encode
from p2pnet.v1 import vnode_pb2
from p2pnet.verification.comparison import Task, do_recompute, input_names
from p2pnet.verification.comparison_shell import Comparison
from p2pnet.vnode.training.all_reduce import AllReduce
from p2pnet.vnode.training.attestations import DigestRecorder
from p2pnet.vnode.training.runner_options import RunnerOptions
from p2pnet.vnode.training.stage_runner import StageRunner

Corruptor = Callable[[Array], Array]


@dataclass(frozen=True)
class Computed:
    """A step: the states before it, all tensors by name, and the loss."""

    model: str
    number: int
    states: dict[str, bytes]
    tensors: dict[str, Array]
    result: bytes
    answers: int

    @property
    def graph(self) -> CompiledGraph:
        return graph_of(self.model, "Adam", micro_batches=2, check="all")


class _Notes(DigestRecorder):
    """Records tensors instead of their digests."""

    def __init__(self) -> None:
        self.keeps = True
        self.tensors: dict[str, Array] = {}

    def got(self, repeats: int, step: int, name: str, array: Array) -> None:
        self.tensors[name] = array.copy()

    made = got


def record_steps(model: str, steps: int) -> Iterator[Computed]:
    """Trains a model on this machine, with one thread."""
    torch.set_num_threads(1)
    graph = graph_of(model, "Adam", micro_batches=2, check="all")
    runner = StageRunner(graph, graph.vnodes())
    for vnode in graph.vnodes():
        runner.do_make(vnode, None)
    sources = [edge.source for edge in runner.stages[0].inputs]
    for step, (x, y) in enumerate(batches(model, steps), start=1):
        states, notes = runner.do_save(step - 1), _Notes()
        runner.options = RunnerOptions(recorder=notes)
        half, found = len(x) // 2, []
        for micro_batch, part in enumerate((slice(half), slice(half, None))):
            inputs = [(y if source == TARGET else x)[part] for source in sources]
            _, metrics = runner.do_forward(0, step, micro_batch, inputs, len(x))
            runner.do_backward(0, step, micro_batch, ())
            assert metrics is not None
            found.append(metrics)
        tensors = dict(notes.tensors)
        answers = sum(metrics.samples for metrics in found)
        loss = sum(metrics.loss * metrics.samples for metrics in found) / answers
        result = pack_result(loss, sum(metrics.correct for metrics in found), answers)
        # recompute on the same machine, the only way to get its gradient sums
        for vnode in graph.vnodes():
            task = Task(step, vnode, (0,), answers)
            given = {name: tensors[name] for name in input_names(graph, task)}
            for span, row in do_recompute(runner, task, given).sums.items():
                for number, (begin, end) in enumerate(_exchange(graph).parts(vnode)):
                    tensors[sum_name(vnode, number, span)] = row[begin:end]
        yield Computed(model, step, states, tensors, result, answers)
        runner.options = RunnerOptions()
        runner.do_apply(step, 0.0)


def _exchange(graph: CompiledGraph) -> AllReduce:
    copies = dict.fromkeys(graph.vnodes(), ("host", "checker"))
    return AllReduce(graph, "host", ReplicaAssignment(graph.lanes, copies))


class _Host:
    """Serves the recorded tensors, like a host under verification."""

    def __init__(self, tensors: dict[str, Array]) -> None:
        self._tensors = tensors

    async def hop(self, host: str, request: Any, payload: None, *, timeout_s: float) -> Any:
        head, data = encode(self._tensors[request.name])
        return vnode_pb2.HopReply(tensor=head), data


async def differing(
    steps: list[Computed], compute: InlineCompute, spoil: Corruptor | None = None
) -> tuple[int, list[str]]:
    """Returns the number of VNode steps compared, and those that were found wrong.

    `spoil` corrupts all outputs of each VNode, but not its inputs.
    """
    await compute.ensure_fingerprint()
    compared, found = 0, list[str]()
    for step in steps:
        graph = step.graph
        runner = StageRunner(graph, graph.vnodes())
        for vnode, state in step.states.items():
            runner.do_make(vnode, state)
        parts = _exchange(graph).parts
        for vnode in graph.vnodes():
            given = input_names(graph, Task(step.number, vnode, (0,), step.answers))
            tensors = {
                name: array if spoil is None or name in given else spoil(array)
                for name, array in step.tensors.items()
            }
            request = vnode_pb2.CompareRequest(
                step=step.number,
                parts=[vnode_pb2.ComparedPart(vnode=vnode, shards=[0])],
                stated={
                    name: digest_of(tensor)[:SHORT_DIGEST_BYTES] for name, tensor in tensors.items()
                }
                | {result_name(0): step.result},
                answers=step.answers,
            )
            host = cast(Peers, _Host(tensors))
            wrong = await Comparison(
                request, runner, parts, lambda name: None, compute, host, timeout_s=60
            ).wrong()
            compared += 1
            found += [f"{step.model} {step.number} {vnode}"] if wrong else []
    return compared, found


@contextmanager
def _two_threads() -> Iterator[None]:
    torch.set_num_threads(2)
    yield


if __name__ == "__main__":
    machine = InlineCompute()
    machine.within = _two_threads
    to_compare: list[Computed] = pickle.loads(Path(sys.argv[1]).read_bytes())
    print(json.dumps(asyncio.run(differing(to_compare, machine))))  # noqa: T201
