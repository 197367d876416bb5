"""Trains a whole network in one process: for DiLoCo's inner loop, and to replay steps in an audit.

The result depends only on the first states and the batches, and is bit-identical on machines of
one kind. So anybody can verify it, even much later (architecture.md, D14).
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence

from p2pnet.base.units import CPU
from p2pnet.compute.parallel import in_parallel
from p2pnet.compute.preemption import preemption_point
from p2pnet.compute.token_weights import LogprobRecorder, TokenWeights
from p2pnet.errors import UsageError
from p2pnet.graph.attestations import norms_name, pack_norms, pack_result, result_name, sum_name
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import ReplicaAssignment, Span, halves
from p2pnet.graph.settings import OFF, TRAIN
from p2pnet.hops.targets import batch_samples
from p2pnet.hops.tensors import Array
from p2pnet.log.jobs import NO_TERMS, TrainingTerms
from p2pnet.vnode.training.all_reduce import AllReduce
from p2pnet.vnode.training.attestations import DigestRecorder
from p2pnet.vnode.training.runner_options import RunnerOptions
from p2pnet.vnode.training.stage_runner import StageRunner
from p2pnet.vnode.training.step_events import Metrics, combined

_HERE = "here"


class LocalTrainer:
    """All VNodes of a network in one process, starting from the states after some step.

    Attributes:
        runner: computes the VNodes.
    """

    def __init__(
        self,
        graph: CompiledGraph,
        states: Mapping[str, bytes],
        after_step: int,
        device: str = CPU,
        make_runner: Callable[..., StageRunner] | None = None,
        frozen: StageRunner | None = None,
        *,
        is_inner_loop: bool = False,
    ) -> None:
        """Prepares for the step after `after_step`.

        Args:
            states: safetensors by VNode; other VNodes are initialized from the seed.
            make_runner: see `Breakpoints`.
            frozen: has loaded the network's frozen VNodes, which this trainer then shares.
            is_inner_loop: see `RunnerOptions`.

        Raises:
            UsageError: this network's steps do not depend on states and batches alone.
            MalformedError: a state is invalid.
        """
        self.runner = (make_runner or StageRunner)(graph, graph.vnodes(), device)
        why = ""
        if graph.staleness:
            why = "the weights that a step uses depend on when training last began (staleness)"
        elif graph.experts == TRAIN:
            why = "callers train it (experts: train)"
        elif any(stage.elsewhere for stage in self.runner.stages):
            why = "other systems compute parts of it"
        if why:
            raise UsageError(f"{graph.name} cannot be replayed: {why}")
        self._graph = graph
        self.runner.merge_stages()
        for vnode in graph.vnodes():
            preemption_point()
            if frozen is not None and graph.is_frozen(vnode):
                self.runner.share(vnode, frozen)
            else:
                self.runner.do_make(vnode, states.get(vnode))
        self._summing = threading.Lock()  # guards the all-reduce
        self._numbers: dict[str, bytes] = {}
        self.metrics = Metrics(math.nan, 0, 0)  # of the last step
        self._unchanged = {
            vnode: state for vnode, state in states.items() if graph.is_frozen(vnode)
        }
        self.runner.step = after_step
        self._all_reduce: AllReduce | None = None
        self._recorder = None if graph.checked == OFF else DigestRecorder()
        if graph.is_rounded or graph.checked != OFF:  # like a host without other replicas
            assignment = ReplicaAssignment(graph.lanes, dict.fromkeys(graph.vnodes(), (_HERE,)))
            self._all_reduce = exchange = AllReduce(graph, _HERE, assignment)
            self.runner.shared = dict.fromkeys(exchange.vnodes, range(graph.lanes))
        self.runner.options = RunnerOptions(
            recorder=self._recorder,
            on_sums=self._summed,
            shards_separately=graph.checked != OFF,
            is_inner_loop=is_inner_loop,
        )

    @property
    def rounding(self) -> str:
        """What has changed the last bits of its steps, besides the machine and the backend."""
        return ""

    @property
    def wanted_bytes(self) -> int:
        """How much spare memory it could use; 0: as much as any `StageRunner`."""
        return 0

    def can_restart(self, graph: CompiledGraph) -> bool:
        """Whether it can run the inner loop of this graph, which is of the same network."""
        return self.runner.graph.optimizer == graph.optimizer

    def restart(self, graph: CompiledGraph, states: Mapping[str, bytes], step: int) -> None:
        """Begins another inner loop, from these states. Raises MalformedError."""
        self.runner.do_load_weights(states, step)

    def step(
        self, micro_batches: Sequence[Mapping[str, Array]], terms: TrainingTerms = NO_TERMS
    ) -> float:
        """Trains the next step under the terms that its hosts had, and returns its loss.

        The micro-batches are those of `p2pnet.data.batching`.

        Raises:
            MalformedError: there is NaN or infinity.
        """
        for _ in self.passes(micro_batches, terms):
            pass
        return self.metrics.loss

    def passes(
        self,
        micro_batches: Sequence[Mapping[str, Array]],
        terms: TrainingTerms = NO_TERMS,
        token_weights: Sequence[TokenWeights] = (),
        *,
        applies: bool = True,
    ) -> Iterator[int]:
        """Like `step`, but yields how many micro-batches are done, after one for each worker.

        Weights change only after the last micro-batch, which yields nothing. Without `applies`
        they stay, and only `gradients` may follow.
        """
        runner, number = self.runner, self.runner.step + 1
        runner.terms, runner.token_weights = terms, token_weights
        runner.do_attest_all(number)
        sources = [edge.source for edge in runner.stages[0].inputs]
        samples = batch_samples(self._graph, micro_batches)

        def train(index: int) -> Metrics:
            inputs = [micro_batches[index][source] for source in sources]
            _, metrics = runner.do_forward(0, number, index, inputs, samples, len(micro_batches))
            assert metrics is not None  # the whole network is here
            runner.do_backward(0, number, index, ())
            return metrics

        found: list[Metrics] = []
        while waiting := range(len(found), len(micro_batches)):
            if found:
                yield len(found)
            workers = runner.workers
            found += in_parallel(train, waiting[:workers], workers)
        shards = self._shards(found)
        if self._all_reduce is not None:
            runner.do_hold(number, self._all_reduce.totals(number))
            self._all_reduce.applied(number)
        self._record_numbers(number, shards)
        self.metrics = shards[0] if len(shards) == 1 else combined(shards)
        if applies:
            runner.do_apply(number, self._gradient_norm(number))

    def gradients(self, scale: float) -> dict[str, Array]:
        """The unclipped gradients of the step that was not applied, multiplied by `scale`."""
        held = self.runner.held_gradients(self.runner.step + 1)
        return {key: each * scale for key, each in held.items()}

    def _gradient_norm(self, step: int) -> float:
        return math.sqrt(math.fsum(self.runner.do_squared_norms(step)))

    def logprobs(self, packs: Sequence[Mapping[str, Array]]) -> Generator[None, None, list[Array]]:
        """Returns the log probabilities of each pack's targets; see `record`."""
        recorders = [LogprobRecorder() for _ in packs]
        yield from self.record(packs, recorders)
        return [recorder.logprobs for recorder in recorders]

    def record(
        self, packs: Sequence[Mapping[str, Array]], recorders: Sequence[LogprobRecorder]
    ) -> Generator[None]:
        """Runs the forward pass of each pack for its recorder, and yields after every few packs.

        A trainer that does this cannot train.
        """
        runner = self.runner
        runner.token_weights, done = recorders, 0

        def score(index: int) -> None:
            runner.do_score(index, [packs[index][edge.source] for edge in runner.stages[0].inputs])

        while waiting := range(done, len(packs))[: runner.workers]:
            done += len(in_parallel(score, waiting, len(waiting)))
            yield

    def stop(self) -> None:
        """Makes a step in progress raise CancelledByUs soon. May be called from any thread."""
        self.runner.stopped = True

    def noted(self, step: int) -> dict[str, bytes]:
        """Returns, by name, what correct hosts attest for a step of a verified network."""
        if self._recorder is None:
            return {}
        got, made = self._recorder.of(0, step)
        self._recorder.forget(step)
        return got | made | self._numbers

    def _shards(self, found: Sequence[Metrics]) -> list[Metrics]:
        in_shard = len(found) // self._graph.lanes
        return [combined(found[at : at + in_shard]) for at in range(0, len(found), in_shard)]

    def _record_numbers(self, step: int, shards: Sequence[Metrics]) -> None:
        """Records the attested values that are numbers instead of digests."""
        self._numbers = {
            result_name(shard): pack_result(metrics.loss, metrics.correct, metrics.samples)
            for shard, metrics in enumerate(shards)
        }
        for vnode in self._graph.vnodes() if self._graph.clip_norm else ():
            squares = self.runner.do_squared_norms(step, (vnode,))
            self._numbers[norms_name(vnode)] = pack_norms(squares)

    def _summed(self, step: int, vnode: str, sums: Mapping[Span, Array]) -> None:
        """Adds up the shards, and records every sum that a replica may have sent to another."""
        assert self._all_reduce is not None
        with self._summing:
            self._all_reduce.computed(step, vnode, sums)
            if self._recorder is None:
                return
            parts = {part: None for part, _, _ in self._all_reduce.own(step, vnode)}
        every = dict(sums)
        if not self._graph.is_rounded:  # with quantization, only single shards are sent
            _add_up(every, (0, self._graph.lanes))
        for span, row in every.items():
            for part in parts:
                begin, end = self._all_reduce.range(vnode, part)
                self._recorder.made(0, step, sum_name(vnode, part, span), row[begin:end])

    def states(self, vnodes: Sequence[str] = ()) -> dict[str, bytes]:
        """Returns the states after the last step as safetensors, for `vnodes` or all VNodes."""
        wanted = vnodes or self._graph.vnodes()
        changed = [vnode for vnode in wanted if vnode not in self._unchanged]
        return self._unchanged | self.runner.do_save(self.runner.step, changed)


def _add_up(sums: dict[Span, Array], span: Span) -> Array:
    """Computes all partial sums of the reduction tree below `span`."""
    if span not in sums:
        left, right = halves(span)
        sums[span] = _add_up(sums, left) + _add_up(sums, right)
    return sums[span]
