"""The shell of `comparison`: fetches another replica's tensors and compares them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from p2pnet.errors import ForgedError, MalformedError
from p2pnet.graph.attestations import result_name, sum_name
from p2pnet.graph.data_parallel import Span
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import raise_refusal
from p2pnet.hops.tensors import Array, decode, short_digest
from p2pnet.v1 import vnode_pb2
from p2pnet.verification import comparison
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.training.stage_runner import StageRunner

FETCHES_MAX = 16  # concurrent fetches


@dataclass
class Comparison:
    """Recomputes another replica's share of a step that is not applied yet, and compares results.

    The other host's tensors are fetched where digests differ, and compared within a tolerance.

    Attributes:
        runner: has replicas of the same VNodes, in their state after the previous step.
        parts: returns the ranges into which the all-reduce splits a VNode's gradients.
        kept: returns a tensor of the step that is already here, such as an all-reduce sum.
        timeout_s: the orchestrator's for the whole comparison, which doubles if it is too short.
    """

    request: vnode_pb2.CompareRequest
    runner: StageRunner
    parts: Callable[[str], Sequence[tuple[int, int]]]
    kept: Callable[[str], Array | None]
    compute: ComputePool
    swarm: Peers
    timeout_s: float

    def __post_init__(self) -> None:
        self._stated = dict(self.request.stated)
        self._fetched: dict[str, Array] = {}  # the other host's results in the current task
        self._fetches = asyncio.Semaphore(FETCHES_MAX)

    async def wrong(self) -> list[str]:
        """Returns the names of wrong tensors, and of VNodes whose tensors are invalid or forged.

        Raises:
            RemoteError: the other host cannot be reached.
            LocalError: this host cannot recompute the step.
        """
        request, found = self.request, list[str]()
        for part in request.parts:
            sizes = request.answers, request.micro_batches
            task = comparison.Task(request.step, part.vnode, tuple(part.shards), *sizes)
            try:
                given = await self._fetch(
                    task.vnode, comparison.input_names(self.runner.graph, task)
                )
                found += await self._wrong_in(task, given)
            except (MalformedError, ForgedError):
                found.append(task.vnode)
        return found

    async def _wrong_in(self, task: comparison.Task, given: Mapping[str, Array]) -> list[str]:
        runner, mine = self.runner, self.compute.fingerprint_of(self.runner.device)
        made = await self.compute.run(comparison.do_recompute, runner, task, given)
        self._fetched = {}
        wrong = await self._compare(task, made, made)
        for trial in comparison.perturbed_trials(runner.graph, task):
            if not wrong:
                break
            other = await self.compute.run(
                comparison.do_perturbed, runner, task, given, trial, mine
            )
            still = await self._compare(task, made, other or made)
            wrong = [name for name in wrong if name in still]
        return wrong

    async def _compare(
        self, task: comparison.Task, made: comparison.Recomputed, perturbed: comparison.Recomputed
    ) -> list[str]:
        """The host may be about as far from `made` as `perturbed` is."""
        graph, mine = self.runner.graph, self.compute.fingerprint_of(self.runner.device)
        found = []
        for shard, metrics in made.results.items():
            name = result_name(shard)
            noise = comparison.PERTURBED_FACTOR * abs(perturbed.results[shard].loss - metrics.loss)
            if not comparison.is_near_result(metrics, self._stated.get(name, b""), mine, noise):
                found.append(name)
        for name, array in made.tensors.items():
            (theirs,) = await self._theirs(task.vnode, {name: array})
            noise = comparison.noise_of(graph, task, name, array)
            if perturbed is not made:
                noise += comparison.perturbed_noise([array], [perturbed.tensors[name]])
            if not comparison.is_near([array], [theirs], mine, noise):
                found.append(name)
        for span, row in made.sums.items():
            others = self._divided(task.vnode, span, perturbed.sums[span])
            for sums, other in zip(self._divided(task.vnode, span, row), others, strict=True):
                noise = math.hypot(*(comparison.noise_of(graph, task, *n) for n in sums.items()))
                if perturbed is not made:
                    noise += comparison.perturbed_noise([*sums.values()], [*other.values()])
                stated = await self._theirs(task.vnode, sums)
                if not comparison.is_near([*sums.values()], stated, mine, noise):
                    found.append(next(iter(sums)))
        return found

    def _divided(self, vnode: str, span: Span, row: Array) -> list[dict[str, Array]]:
        """The all-reduce's parts by name: those with gradients, then with running statistics."""
        rows: list[dict[str, Array]] = [{}, {}]
        for number, (begin, end) in enumerate(self.parts(vnode)):
            kind = begin >= self.runner.graph.gradient_values(vnode) > 0
            rows[kind][sum_name(vnode, number, span)] = row[begin:end]
        return rows

    async def _theirs(self, vnode: str, mine: Mapping[str, Array]) -> list[Array]:
        """The other host's tensors; those whose digests match ours are not fetched."""
        matches = await asyncio.gather(*(self._is_stated(*item) for item in mine.items()))
        other = [name for name, match in zip(mine, matches, strict=True) if not match]
        self._fetched |= await self._fetch(vnode, [n for n in other if n not in self._fetched])
        return [self._fetched.get(name, array) for name, array in mine.items()]

    async def _fetch(self, vnode: str, names: Sequence[str]) -> dict[str, Array]:
        fetched = await asyncio.gather(*(self._fetch_one(vnode, name) for name in names))
        return dict(zip(names, fetched, strict=True))

    async def _fetch_one(self, vnode: str, name: str) -> Array:
        """Raises ForgedError if the host's tensor does not match its signed digest."""
        of, here = self.request, self.kept(name)
        if here is not None and await self._is_stated(name, here):
            return here
        step = vnode_pb2.StepId(
            network_id=of.network_id, term=of.term, step=of.step, attempt=of.repeats
        )
        request = vnode_pb2.StatedRequest(id=step, vnode=vnode, name=name)
        async with self._fetches:
            reply, payload = await self.swarm.hop(of.host, request, None, timeout_s=self.timeout_s)
        if reply.HasField("refusal"):
            raise_refusal(reply.refusal)
        array = decode(reply.tensor, payload)
        if not await self._is_stated(name, array):
            raise ForgedError(f"a host's tensor {name} does not match its signed digest")
        return array

    async def _is_stated(self, name: str, array: Array) -> bool:
        return await asyncio.to_thread(short_digest, array) == self._stated.get(name)
