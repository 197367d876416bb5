"""`StepCore`: whatever the order of messages, each host does the same work exactly once."""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scale import examples
from shuffled import TERM, Run, Shuffled

from p2pnet.errors import RefusedError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import compile_graph
from p2pnet.graph.settings import IN_FLIGHT_MAX, Draft, Settings, TensorSpec
from p2pnet.graph.stages import InputEdge, OutputEdge, Stage
from p2pnet.testing.nodes.compute import Golden, Hosted, batch_of, initial
from p2pnet.v1 import common_pb2 as pb
from p2pnet.vnode.training.step import (
    AHEAD_STEPS_MAX,
    EDGE_QUEUE_MAX,
    RUNNING_MAX,
    UNSENT_MAX,
    StepCore,
)
from p2pnet.vnode.training.step_events import (
    ActivationArrived,
    ApplyDone,
    Arrival,
    BackwardDone,
    ComputeFailed,
    Decided,
    Effect,
    Event,
    ForwardDone,
    GradientArrived,
    Metrics,
    PartsArrived,
    PartsDone,
    PipelineConfig,
    Refuse,
    Report,
    RunApply,
    RunBackward,
    RunForward,
    RunParts,
    RunSave,
    SaveRequested,
    SendActivations,
    SendGradients,
    Sent,
)

NETWORKS: dict[str, dict[str, list[str]]] = {
    "chain": {"a": ["x"], "b": ["a"], "c": ["b"]},
    "skip": {"a": ["x"], "b": ["a"], "sum": ["b", "x"], "d": ["sum"]},
    "diamond": {"a": ["x"], "l": ["a"], "r": ["a"], "sum": ["l", "r"]},
    "many consumers": {
        "a": ["x"], "b": ["a"], "c": ["a", "b"], "d": ["a", "c", "a"], "e": ["d", "b"],
    },
    "two inputs": {"a": ["x"], "b": ["z"], "sum": ["a", "b", "x"]},
    "elsewhere": {"a": ["x"], "far": ["a"], "b": ["far"], "sum": ["far", "b", "a"]},
}  # fmt: skip
STEPS = 5


def graph_of(network: str, **settings: object) -> CompiledGraph:
    nodes = NETWORKS[network]
    inputs = {ref for refs in nodes.values() for ref in refs} - set(nodes)
    linear = {"in_features": 4, "out_features": 4}
    drafts = [
        Draft(node, "Add", {}, tuple(refs))
        if len(refs) > 1
        else Draft(node, "HivemindExpert", {"uid": "far.0"}, (*refs,))
        if node == "far"
        else Draft(node, "Linear", linear, (*refs,))
        for node, refs in nodes.items()
    ]
    return compile_graph(
        name="net",
        inputs={name: TensorSpec((4,)) for name in sorted(inputs)},
        nodes=drafts,
        loss=Draft("loss", "MSELoss", {}, (list(nodes)[-1],)),
        optimizer="SGD",
        optimizer_config={},
        settings=Settings(**settings),  # type: ignore[arg-type]
    )


class Hashes:
    """Hosts that compute hashes of their inputs and state, which reveal any change of order."""

    def __init__(self, graph: CompiledGraph, hosts: dict[str, list[str]]) -> None:
        self.saved: dict[str, dict[str, bytes]] = {}
        self.hosted = {
            host: Hosted(graph, {vnode: initial(graph.seed, vnode) for vnode in vnodes})
            for host, vnodes in hosts.items()
        }

    def __call__(self, host: str, run: Run) -> Event | None:
        hosted = self.hosted[host]
        match run:
            case RunForward(stage, step, part, inputs, _):
                outputs, metrics = hosted.forward(stage, step, part, inputs)  # type: ignore[arg-type]
                return ForwardDone(stage, step, part, outputs, metrics)
            case RunBackward(stage, step, part, gradients):
                found = hosted.backward(stage, step, part, gradients)  # type: ignore[arg-type]
                return BackwardDone(stage, step, part, found)
            case RunParts(step, payload):
                assert payload == host
                states = hosted.states
                hosted._held[step] = {vnode: {(0, vnode): states[vnode]} for vnode in states}
                return PartsDone(step)
            case RunApply(step, norm):
                hosted.apply(step, norm)
                return ApplyDone(step)
            case RunSave(step):
                self.saved[f"{host} {step}"] = dict(hosted.states)
                return None

    def states(self) -> dict[str, bytes]:
        return {v: s for hosted in self.hosted.values() for v, s in hosted.states.items()}


def split(graph: CompiledGraph, seed: int) -> dict[str, list[str]]:
    """Places the VNodes randomly on 1 to 4 hosts."""
    rng = random.Random(seed)
    count = rng.randint(1, 4)
    hosts: dict[str, list[str]] = {}
    for vnode in graph.vnodes():
        hosts.setdefault(f"h{rng.randrange(count)}", []).append(vnode)
    return hosts


def trained(
    graph: CompiledGraph,
    seed: int | None,
    *,
    steps: int = STEPS,
    core_type: type[StepCore] = StepCore,
    events_max: int = 400_000,
    apart: Collection[int] = (),
) -> tuple[dict[str, bytes], Shuffled, Hashes]:
    hosts = split(graph, seed or 0)
    hashes = Hashes(graph, hosts)
    net = Shuffled(
        graph,
        hosts,
        hashes,
        lambda step, part, ref: batch_of(ref, step, part),
        lambda step: 8,
        None if seed is None else random.Random(seed),
        core_type=core_type,
        squares=(lambda host, step: hashes.hosted[host].squares(step)) if graph.clip_norm else None,
        events_max=events_max,
        apart=apart,
    )
    net.train(steps)
    return hashes.states(), net, hashes


@examples(40, as_written=120)
@given(st.sampled_from(sorted(NETWORKS)), st.integers(0, 2**32), st.integers(1, 10))
@pytest.mark.medium
def test_result_depends_on_neither_message_order_nor_placement(
    network: str, seed: int, micro_batches: int
) -> None:
    graph = graph_of(network, micro_batches=micro_batches)
    golden = Golden(graph)
    golden.states(STEPS)
    states, net, _ = trained(graph, seed)
    assert states == golden._hosted.states
    assert sorted(net.metrics) == list(range(1, STEPS + 1))
    for step in range(1, STEPS + 1):
        assert net.metrics[step].loss == pytest.approx(golden.loss(step))
    for host, runs in net.log.items():
        stages = range(len(net.stages[host]))
        every = [
            (s, n, p) for s in stages for n in range(1, STEPS + 1) for p in range(micro_batches)
        ]
        for kind in (RunForward, RunBackward):
            done = [(r.stage, r.step, r.micro_batch) for r in runs if isinstance(r, kind)]
            assert sorted(done) == every, host
            for stage in stages:  # one after the other
                mine = [key for key in done if key[0] == stage]
                assert mine == sorted(mine)


@pytest.mark.parametrize("seed", range(6))
def test_all_hosts_clip_by_the_same_norm(seed: int) -> None:
    graph = graph_of("many consumers", micro_batches=2, clip_norm=1.0)
    states = [trained(graph, other)[1].norms for other in (seed, seed + 100)]
    assert [list(norms) for norms in states] == [list(range(1, STEPS + 1))] * 2
    for one, other in zip(states[0].values(), states[1].values(), strict=True):
        assert one == other > 0  # bit-identical on every host


@pytest.mark.parametrize("staleness", [1, 3])
def test_staleness_is_bounded(staleness: int) -> None:
    graph = graph_of("diamond", staleness=staleness, micro_batches=2)
    behind = 0
    for seed in range(4):
        _, net, _ = trained(graph, seed, steps=12)  # the cores' check() examines each forward pass
        for runs in net.log.values():
            applied = 0
            for run in runs:
                if isinstance(run, RunApply):
                    applied = run.step
                elif isinstance(run, RunForward):
                    behind = max(behind, run.step - 1 - applied)
    assert behind == staleness  # the bound is reached


@examples(20, as_written=60)
@given(
    st.sampled_from(sorted(NETWORKS)),
    st.integers(0, 2**32),
    st.integers(1, 3),
    st.sets(st.integers(1, STEPS), min_size=1),
)
def test_subgraph_steps_run_in_order(
    network: str, seed: int, micro_batches: int, apart: set[int]
) -> None:
    graph = graph_of(network, micro_batches=micro_batches)
    golden, _, _ = trained(graph, None, apart=apart)
    states, net, _ = trained(graph, seed, apart=apart)
    assert states == golden
    assert sorted(net.metrics) == [step for step in range(1, STEPS + 1) if step not in apart]
    for runs in net.log.values():
        assert [run.step for run in runs if isinstance(run, RunParts)] == sorted(apart)


@pytest.mark.parametrize("seed", range(4))
def test_local_learning_runs_ahead_of_decisions_and_changes_nothing(seed: int) -> None:
    graph = graph_of("chain", cut_every=4)
    pace = PipelineConfig(ahead=4, snapshot_every=4)

    class Local(StepCore):
        def __init__(
            self, name: str, stages: Sequence[Stage], _: PipelineConfig, **kwargs: int
        ) -> None:
            snapshot = [  # no gradient leaves a host
                Stage(
                    stage.nodes,
                    tuple(replace(edge, wants_gradient=False) for edge in stage.inputs),
                    tuple(replace(edge, brings_gradient=False) for edge in stage.outputs),
                    learns=False,
                )
                for stage in stages
            ]
            super().__init__(name, snapshot, pace, **kwargs)

    hosts = {"h0": ["a"], "h1": ["b", "c"], "h2": ["loss"]}
    states = []
    for rng in (None, random.Random(seed)):
        hashes = Hashes(graph, hosts)
        net = Shuffled(
            graph, hosts, hashes, lambda step, part, ref: batch_of(ref, step, part),
            lambda step: 8, rng, core_type=Local,
        )  # fmt: skip
        object.__setattr__(graph, "learning", "local")  # the feeder's window
        net.train(12)
        states.append(hashes.states())
        assert sorted(hashes.saved) == [f"h{i} {step}" for i in range(3) for step in (12, 4, 8)]
    assert net.most_ahead > 0
    assert states[0] == states[1]


# Mutants: cores that each break one rule, to show that the tests above detect it.


class RunsDuplicatesAgain(StepCore):
    def _store(self, event: Arrival) -> None:
        _, inbox = self._place(event)
        inbox.digests.pop(self._pipeline.number(event), None)
        super()._store(event)


class KeepsLateOnes(StepCore):
    def _check_time(self, event: Arrival) -> None:
        if event.step <= self.applied_step:
            self._sizes[event.step] = event.batch_samples, event.micro_batches
        super()._check_time(event)


class WantsOnlyThePresentStep(StepCore):
    def wants(self, event: Arrival) -> bool:
        return event.step == self.applied_step + 1 and super().wants(event)


class DoesNotWaitForTheDecision(StepCore):
    def _backward_done(self, event: BackwardDone) -> Sequence[Effect]:
        effects = super()._backward_done(event)
        self.decided_step = self.reported_step
        return [*effects, *self._advance()]


class BeginsBeforeItIsApplied(StepCore):
    def _may_begin(self, step: int) -> bool:
        return True


class IgnoresSequence(StepCore):
    def _next_forward(self) -> Effect | None:
        for line in self._pipeline:
            for number in sorted({n for box in line.into for n in box.payloads}, reverse=True):
                step, part = self._pipeline.step(number), number % self._pipeline.stride
                if self._may_begin(step) and all(number in box.payloads for box in line.into):
                    line.begun += 1
                    inputs = tuple(box.payloads.pop(number) for box in line.into)
                    return RunForward(line.index, step, part, inputs, self._sizes[step][0])
        return None


class NeverRefusesAsBusy(StepCore):
    def _check_time(self, event: Arrival) -> None:
        try:
            super()._check_time(event)
        except RefusedError as error:
            if error.code != pb.REFUSAL_CODE_BUSY:
                raise


class ForgetsBackPressure(StepCore):
    def _sent(self, event: Sent) -> Sequence[Effect]:
        return []


class TakesPartsAgain(StepCore):
    def _parts_arrived(self, event: PartsArrived) -> None:
        self._parts.pop(event.step, None)
        super()._parts_arrived(event)


class TrainsPartsTooEarly(StepCore):
    def _next_parts(self) -> Effect | None:
        applied, self.applied_step = self.applied_step, self.reported_step
        effect = super()._next_parts()
        self.applied_step = applied
        return effect


@pytest.mark.parametrize("mutant", [TakesPartsAgain, TrainsPartsTooEarly])
def test_mutants_are_caught_by_subgraph_steps(mutant: type[StepCore]) -> None:
    graph = graph_of("many consumers", micro_batches=2)
    apart = (2, 3, 5)
    golden, _, _ = trained(graph, None, apart=apart)

    def differs(seed: int, core_type: type[StepCore]) -> bool:
        try:
            found, _, _ = trained(graph, seed, core_type=core_type, apart=apart)
        except (AssertionError, KeyError, ValueError):
            return True
        return found != golden

    assert not any(differs(seed, StepCore) for seed in range(16))
    assert any(differs(seed, mutant) for seed in range(16))


@pytest.mark.parametrize(
    "mutant",
    [
        RunsDuplicatesAgain,
        KeepsLateOnes,
        WantsOnlyThePresentStep,
        DoesNotWaitForTheDecision,
        BeginsBeforeItIsApplied,
        IgnoresSequence,
        NeverRefusesAsBusy,
        ForgetsBackPressure,
    ],
    ids=lambda mutant: mutant.__name__,
)
def test_mutants_are_caught(mutant: type[StepCore]) -> None:
    graph = graph_of("many consumers", micro_batches=10)
    golden = Golden(graph)
    golden.states(STEPS)

    def differs(seed: int, core_type: type[StepCore]) -> bool:
        try:
            # The real core needs half as many events, so one that needs more is stuck.
            found, _, _ = trained(graph, seed, core_type=core_type, events_max=12_000)
        except (AssertionError, KeyError, ValueError):
            return True
        return found != golden._hosted.states

    assert not differs(0, StepCore)
    assert any(differs(seed, mutant) for seed in range(6))


# A single core, driven directly.

STAGE = Stage(
    ("v",),
    (InputEdge("v", 0, "a", True), InputEdge("v", 1, "x", False)),
    (OutputEdge("v", "w", 1, True),),
    learns=True,
)
LOSS = Stage(
    ("v",),
    (InputEdge("v", 0, "p", True), InputEdge("v", 1, "y", False)),
    (),
    learns=True,
)


def activation(step: int = 1, slot: int = 0, **changes: object) -> ActivationArrived:
    fields: dict[str, object] = {
        "term": TERM, "step": step, "micro_batch": 0, "node": "v", "sender": "ax"[slot],
        "slot": slot, "payload": f"p{step}{slot}", "digest": b"d%d%d" % (step, slot),
        "decided_step": 0, "batch_samples": 8,
    }  # fmt: skip
    return ActivationArrived(**(fields | changes))  # type: ignore[arg-type]


def gradient(step: int = 1, **changes: object) -> GradientArrived:
    fields: dict[str, object] = {
        "term": TERM, "step": step, "micro_batch": 0, "node": "v", "sender": "w", "slot": 1,
        "payload": f"g{step}", "digest": b"g%d" % step, "decided_step": 0, "batch_samples": 8,
    }  # fmt: skip
    return GradientArrived(**(fields | changes))  # type: ignore[arg-type]


def new_core(
    pace: PipelineConfig = PipelineConfig(),  # noqa: B008
    stage: Stage = STAGE,
    base_step: int = 0,
) -> StepCore:
    return StepCore("net", [stage], pace, term=TERM, base_step=base_step)


def a_core(*args: object, **kwargs: object) -> Callable[[Event], list[object]]:
    core = new_core(*args, **kwargs)  # type: ignore[arg-type]

    def handle(event: Event) -> list[object]:
        effects = core.handle(event, 0.0)
        core.check()
        return list(effects)

    return handle


def held(handle: Callable[[Event], list[object]], step: int = 1) -> None:
    """Drives a core until it holds the gradients of a step."""
    handle(activation(step, 0))
    handle(activation(step, 1))
    handle(ForwardDone(0, step, 0, ("out",)))
    handle(gradient(step))
    assert Report(step, None) in handle(BackwardDone(0, step, 0, ("ga",)))


def refusal(effects: list[object]) -> int:
    (effect,) = effects
    assert isinstance(effect, Refuse)
    assert effect.detail.startswith(("net ", "v "))
    return effect.code


def test_one_step() -> None:
    handle = a_core()
    assert handle(activation(1, 1)) == []
    assert handle(activation(1, 0)) == [RunForward(0, 1, 0, ("p10", "p11"), 8)]
    assert handle(ForwardDone(0, 1, 0, ("out",))) == [SendActivations(0, 1, 0, ("out",), 8, 0, ())]
    assert handle(Sent(0, 1, 0)) == []
    assert handle(gradient()) == [RunBackward(0, 1, 0, ("g1",))]
    assert handle(BackwardDone(0, 1, 0, ("ga",))) == [
        SendGradients(0, 1, 0, ("ga",), 8, 0, ()),
        Report(1, None),
    ]
    assert handle(activation(2, 0)) == []  # early, and nothing is decided
    assert handle(activation(2, 1, decided_step=1)) == [
        RunApply(1, 0.0),
        RunForward(0, 2, 0, ("p20", "p21"), 8),  # in this order
    ]
    assert handle(ApplyDone(1)) == []
    assert handle(ForwardDone(0, 2, 0, ("out",))) == [SendActivations(0, 2, 0, ("out",), 8, 1, ())]


def test_external_stages_do_not_block_local_ones() -> None:
    pace = PipelineConfig(micro_batches=RUNNING_MAX + 3)
    far = replace(STAGE, inputs=(InputEdge("v", 0, "a", True),), elsewhere="hivemind")
    near = Stage(("n",), (InputEdge("n", 0, "x", False),), (OutputEdge("n", "w", 0, True),), True,
                 False)  # fmt: skip
    core = StepCore("net", [far, near], pace, term=TERM, base_step=0)

    def arrives(part: int, **changes: object) -> list[RunForward]:
        effects = core.handle(activation(1, 0, micro_batch=part, **changes), 0.0)
        core.check()
        assert all(isinstance(effect, RunForward) for effect in effects)
        return list(effects)  # type: ignore[arg-type]

    for part in range(pace.micro_batches):  # all that arrive are started
        [run] = arrives(part)
        assert (run.stage, run.micro_batch) == (0, part)
    here = [arrives(part, node="n", sender="x") for part in range(pace.micro_batches)]
    assert [len(runs) for runs in here] == [1] * RUNNING_MAX + [0] * 3
    [sends] = core.handle(ForwardDone(0, 1, 0, ("out",)), 0.0)
    assert isinstance(sends, SendActivations)
    _, begins = core.handle(ForwardDone(1, 1, 0, ("out",)), 0.0)
    assert isinstance(begins, RunForward)
    assert begins.stage == 1


def test_loss_stage_needs_no_incoming_gradient() -> None:
    handle = a_core(PipelineConfig(micro_batches=2), LOSS)
    for part in (1, 0):
        handle(activation(1, 0, micro_batch=part, sender="p"))
        handle(activation(1, 1, micro_batch=part, sender="y"))
    assert handle(ForwardDone(0, 1, 0, (), Metrics(2.0, 1, 3))) == [RunBackward(0, 1, 0, ())]
    assert handle(BackwardDone(0, 1, 0, ("g",))) == [SendGradients(0, 1, 0, ("g",), 8, 0, ())]
    assert handle(ForwardDone(0, 1, 1, (), Metrics(4.0, 1, 1))) == [RunBackward(0, 1, 1, ())]
    assert handle(BackwardDone(0, 1, 1, ("h",))) == [
        SendGradients(0, 1, 1, ("h",), 8, 0, ()),
        Report(1, Metrics(2.5, 2, 4)),
    ]


def test_backward_has_priority_and_few_computations_run_at_a_time() -> None:
    handle = a_core(PipelineConfig(micro_batches=6))
    runs = []
    for part in range(6):
        runs += handle(activation(1, 0, micro_batch=part))
        runs += handle(activation(1, 1, micro_batch=part))
    assert len(runs) == RUNNING_MAX
    handle(gradient(micro_batch=0))
    effects = handle(ForwardDone(0, 1, 0, ("out",)))
    assert effects[-1] == RunBackward(0, 1, 0, ("g1",))  # though four forwards wait


@pytest.mark.parametrize(("sent", "most"), [(True, IN_FLIGHT_MAX), (False, UNSENT_MAX)])
def test_stage_stops_under_backpressure(sent: bool, most: int) -> None:
    """No gradient comes back and, in one case, the activations are not accepted either."""
    core = new_core(PipelineConfig(micro_batches=32))
    runs: deque[RunForward] = deque()
    begun = 0

    def handle(event: Event) -> bool:
        """Returns whether the event was accepted."""
        effects = core.handle(event, 0.0)
        core.check()
        runs.extend(effect for effect in effects if isinstance(effect, RunForward))
        return not any(isinstance(effect, Refuse) for effect in effects)

    for part in range(32):
        took = [handle(activation(1, slot, micro_batch=part)) for slot in (0, 1)]
        if not all(took):
            break
        while runs:
            begun, done = begun + 1, runs.popleft()
            handle(ForwardDone(0, 1, done.micro_batch, ("out",)))
            if sent:
                handle(Sent(0, 1, done.micro_batch))
    assert begun == most
    assert part == most + EDGE_QUEUE_MAX  # these were queued for their forward pass


def test_duplicates_are_ignored_and_contradictions_are_refused() -> None:
    handle = a_core()
    handle(activation(1, 0))
    assert handle(activation(1, 0)) == []
    other = activation(1, 0, digest=b"other")
    assert refusal(handle(other)) == pb.REFUSAL_CODE_BAD_REQUEST
    handle(activation(1, 1))
    assert handle(activation(1, 0)) == []  # also when the first one was used
    assert refusal(handle(other)) == pb.REFUSAL_CODE_BAD_REQUEST
    assert handle(activation(1, 0, digest=b"")) == []  # it has no digest


def test_late_is_dropped_early_is_kept_and_too_early_is_busy() -> None:
    handle = a_core(base_step=5)
    assert handle(activation(5)) == []
    assert handle(gradient(4)) == []
    assert handle(activation(6 + AHEAD_STEPS_MAX)) == []
    assert refusal(handle(activation(7 + AHEAD_STEPS_MAX))) == pb.REFUSAL_CODE_BUSY
    assert refusal(handle(activation(2**63))) == pb.REFUSAL_CODE_BUSY


def test_queue_is_bounded_but_accepts_the_next_micro_batches() -> None:
    handle = a_core(PipelineConfig(micro_batches=32))
    for part in range(1, EDGE_QUEUE_MAX):
        assert handle(activation(1, 0, micro_batch=part)) == []
    late = handle(activation(1, 0, micro_batch=EDGE_QUEUE_MAX))
    assert refusal(late) == pb.REFUSAL_CODE_BUSY
    assert handle(activation(1, 0, micro_batch=0)) == []


@pytest.mark.parametrize(
    ("event", "code"),
    [
        (activation(term=TERM - 1), pb.REFUSAL_CODE_STALE_TERM),
        (activation(term=TERM + 1), pb.REFUSAL_CODE_UNKNOWN_TERM),
        (Decided(TERM - 1, 0), pb.REFUSAL_CODE_STALE_TERM),
        (SaveRequested(TERM + 1, 0), pb.REFUSAL_CODE_UNKNOWN_TERM),
        (activation(micro_batch=1), pb.REFUSAL_CODE_BAD_REQUEST),
        (activation(step=0), pb.REFUSAL_CODE_BAD_REQUEST),
        (activation(slot=0, sender="x"), pb.REFUSAL_CODE_BAD_REQUEST),
        (activation(slot=0, sender="b"), pb.REFUSAL_CODE_BAD_REQUEST),
        (activation(node="w"), pb.REFUSAL_CODE_BAD_REQUEST),
        (activation(slot=1, sender="x", batch_samples=0), pb.REFUSAL_CODE_BAD_REQUEST),
        (gradient(sender="a"), pb.REFUSAL_CODE_BAD_REQUEST),
        (gradient(slot=0), pb.REFUSAL_CODE_BAD_REQUEST),
        (gradient(node="w"), pb.REFUSAL_CODE_BAD_REQUEST),
        (activation(decided_step=1), pb.REFUSAL_CODE_BAD_REQUEST),
        (Decided(TERM, 1), pb.REFUSAL_CODE_BAD_REQUEST),
        (SaveRequested(TERM, 1), pb.REFUSAL_CODE_BAD_REQUEST),
    ],
    ids=str,
)
def test_invalid_message_is_refused_and_changes_nothing(event: Event, code: int) -> None:
    handle = a_core()
    if isinstance(event, Arrival):
        assert not new_core().wants(event)
    assert refusal(handle(event)) == code
    held(handle)


def test_step_trains_either_the_network_or_subgraphs() -> None:
    parts = PartsArrived(TERM, 1, "parts", 0)
    handle = a_core()
    handle(activation(1, 0))
    assert refusal(handle(parts)) == pb.REFUSAL_CODE_BAD_REQUEST
    handle = a_core()
    assert handle(parts) == [RunParts(1, "parts")]
    assert handle(parts) == []
    assert refusal(handle(activation(1, 0))) == pb.REFUSAL_CODE_BAD_REQUEST
    assert refusal(handle(replace(parts, step=0))) == pb.REFUSAL_CODE_BAD_REQUEST
    assert refusal(handle(replace(parts, term=TERM - 1))) == pb.REFUSAL_CODE_STALE_TERM
    assert refusal(handle(replace(parts, step=99))) == pb.REFUSAL_CODE_BUSY
    assert handle(PartsDone(1)) == [Report(1, None)]
    assert handle(Decided(TERM, 1)) == [RunApply(1, 0.0)]
    handle(ApplyDone(1))
    assert handle(parts) == []  # late
    held(handle, 2)


def test_sent_may_arrive_after_a_subgraph_step() -> None:
    handle = a_core()
    held(handle)
    handle(Decided(TERM, 1))
    handle(ApplyDone(1))
    handle(PartsArrived(TERM, 2, "parts", 1))
    handle(PartsDone(2))
    assert handle(Sent(0, 1, 0)) == []


def test_micro_batches_must_agree_on_the_batch_size() -> None:
    handle = a_core()
    handle(activation(1, 0, batch_samples=8))
    other = handle(activation(1, 1, batch_samples=9))
    assert refusal(other) == pb.REFUSAL_CODE_BAD_REQUEST


def test_duplicate_payload_is_only_wanted_for_comparison() -> None:
    core = new_core()
    event = activation(1, 0)
    assert core.wants(event)
    core.handle(event, 0.0)
    assert not core.wants(event)  # its stated digest suffices
    assert not core.wants(replace(event, digest=b"another"))


def test_unreported_step_cannot_be_decided() -> None:
    handle = a_core()
    handle(activation(1, 0))
    assert refusal(handle(activation(1, 1, decided_step=1))) == pb.REFUSAL_CODE_BAD_REQUEST
    held(handle)
    assert handle(Decided(TERM, 1)) == [RunApply(1, 0.0)]
    assert handle(Decided(TERM, 1)) == []


def test_clipping_needs_the_norm_and_forwards_it() -> None:
    handle = a_core(PipelineConfig(clips=True))
    held(handle)
    for norms in ((), (math.nan,), (math.inf,), (-1.0,)):
        assert refusal(handle(Decided(TERM, 1, norms))) == pb.REFUSAL_CODE_BAD_REQUEST
    assert handle(Decided(TERM, 1, (2.5,))) == [RunApply(1, 2.5)]
    assert refusal(handle(Decided(TERM, 1, (2.6,)))) == pb.REFUSAL_CODE_BAD_REQUEST
    handle(ApplyDone(1))
    handle(activation(2, 0))
    handle(activation(2, 1))
    effects = handle(ForwardDone(0, 2, 0, ("out",)))
    assert effects == [SendActivations(0, 2, 0, ("out",), 8, 1, (2.5,))]


def test_a_save_waits_for_its_step_and_comes_before_the_next() -> None:
    handle = a_core()
    assert handle(SaveRequested(TERM, 0)) == [RunSave(0)]
    held(handle)
    assert handle(SaveRequested(TERM, 0)) == [RunSave(0)]  # nothing is applied yet
    assert handle(SaveRequested(TERM, 1)) == [RunApply(1, 0.0)]
    assert refusal(handle(SaveRequested(TERM, 0))) == pb.REFUSAL_CODE_BAD_REQUEST
    handle(activation(2, 0))
    handle(activation(2, 1))
    assert handle(ApplyDone(1)) == [RunSave(1)]  # the forward of step 2 changes no state


def test_a_failure_stops_the_vnodes() -> None:
    handle = a_core()
    handle(activation(1, 0))
    handle(activation(1, 1))
    assert handle(ComputeFailed("a misfit")) == []
    assert refusal(handle(activation(2, 0))) == pb.REFUSAL_CODE_FAILED
    assert handle(SaveRequested(TERM, 0)) == [RunSave(0)]  # the state is intact


@pytest.mark.parametrize(
    "event",
    [
        ForwardDone(0, 1, 0, ("o",)),
        BackwardDone(0, 1, 0, ("a",)),
        ApplyDone(1),
        Sent(0, 1, 0),
        ForwardDone(0, 2, 0, ("o",)),
        PartsDone(1),
    ],
    ids=str,
)
def test_unexpected_result_raises(event: Event) -> None:
    handle = a_core()
    handle(activation(1, 0))
    with pytest.raises(ValueError, match=r"result|to be applied|to be sent"):
        handle(event)
