"""Conformance: a `GpuTrainer` gives the CPU's losses, gradients and steps, for every family."""

import logging
from dataclasses import replace
from fractions import Fraction

import numpy as np
import pytest
import torch
from gpu_backends import (
    DEVICE,
    PATHS,
    backend_of,
    distance,
    gpu_trainer,
    gradient,
    needs_card,
    network,
    samples,
    save_family,
)
from model_families import MODELS, saved

from p2pnet.compute.backends import choice
from p2pnet.compute.backends.float32 import FLOAT32
from p2pnet.compute.backends.gpu.backend import GpuBackend
from p2pnet.compute.backends.gpu.kernels import Kernels
from p2pnet.compute.state import decode_state, encode_state
from p2pnet.data.packing import pack, pack_sharing
from p2pnet.errors import CancelledByUs, MalformedError
from p2pnet.graph import gpu_memory
from p2pnet.graph.compiled import Optimizer
from p2pnet.graph.gpu_memory import Checkpointing
from p2pnet.language.objectives.rehearsal import Rehearsal
from p2pnet.rounds.algorithm.outer_step import trained, weights_in
from p2pnet.vnode.training.gpu_trainer import backend_for
from p2pnet.vnode.training.local_trainer import LocalTrainer

pytestmark = pytest.mark.medium

DISTANCE_MAX = 0.01  # of a gradient
LENGTHS = 40, 3, 17, 29, 22


@pytest.fixture(scope="module")
def llama(tmp_path_factory):
    saved(path := tmp_path_factory.mktemp("llama"), "llama", {"intermediate_size": 64})
    return path


def reference(graph, states):
    return LocalTrainer(graph, states, 0)


def assert_same_step(graph, states, trainer, packs):
    wanted = reference(graph, states)
    assert (
        distance(gradient(trainer, packs), gradient(wanted, pack(graph, *samples(LENGTHS))))
        <= DISTANCE_MAX
    )
    assert trainer.metrics.loss == pytest.approx(wanted.metrics.loss, rel=1e-3)
    assert trainer.metrics.samples == wanted.metrics.samples


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("weights", ["bfloat16", ""], ids=["adapter", "all weights"])
@pytest.mark.parametrize("family", MODELS)
def test_every_family(family, weights, path, tmp_path, caplog):
    save_family(tmp_path, family)
    graph, states = network(tmp_path, weights)
    with caplog.at_level(logging.INFO, "p2pnet.vnode"):
        trainer = gpu_trainer(graph, states, backend_of(path))
        assert_same_step(graph, states, trainer, pack(graph, *samples(LENGTHS)))
    assert not any("repeated in float32" in message for message in caplog.messages)


@pytest.mark.parametrize("optimizer", ["AdamW", "Muon", "SGD"])
@pytest.mark.parametrize("weights", ["int4", ""], ids=["adapter", "all weights"])
def test_steps_change_the_weights_alike(llama, weights, optimizer):
    graph, states = network(llama, weights)
    graph = replace(graph, optimizer=Optimizer(optimizer, {"lr": 1e-3}), clip_norm=0.5)

    def vector(by_vnode):
        named = (weights_in(vnode, by_vnode[vnode]) for vnode in trained(graph))
        return np.concatenate([array.ravel() for each in named for array in each.values()])

    start, changes = vector(reference(graph, states).states()), []
    for trainer in (gpu_trainer(graph, states), reference(graph, states)):
        for seed in range(8):
            trainer.step(pack(graph, *samples(LENGTHS, seed=seed)))
        changes.append(vector(trainer.states()) - start)
    assert distance(*changes) <= 0.025


def test_a_restart_forgets_the_optimizer(llama):
    graph, states = network(llama, "int8")
    trainer, results = gpu_trainer(graph, states), []
    start = trainer.states()
    for _ in range(2):
        trainer.restart(graph, start, 0)
        results.append([trainer.step(pack(graph, *samples(LENGTHS))) for _ in range(3)])
    assert results[0] == results[1]
    assert results[0][2] < results[0][0]


@pytest.mark.parametrize("family", ["llama", "gemma4 E2B"])
def test_recomputation_changes_no_bit(family, tmp_path, monkeypatch):
    save_family(tmp_path, family)
    graph, states = network(tmp_path, "bfloat16")
    packs = pack(graph, *samples(LENGTHS))
    wanted = gradient(gpu_trainer(graph, states), packs)
    for plan in (Checkpointing(), Checkpointing(kept=3), Checkpointing(stride=3)):
        monkeypatch.setattr(gpu_memory, "checkpointing", lambda *_, plan=plan: plan)
        assert np.array_equal(gradient(gpu_trainer(graph, states), packs), wanted)


def test_without_spare_memory_packs_stay_apart_and_it_says_so(llama):
    graph, states = network(llama, "int8")
    roomy, tight = (gpu_trainer(graph, states, spare_bytes=size) for size in (1 << 32, 0))
    for trainer in (roomy, tight):
        assert_same_step(graph, states, trainer, pack(graph, *samples(LENGTHS)))
    assert (roomy.rounding, bool(tight.rounding)) == ("", True)


def test_shared_prefixes_are_trained_once(llama):
    graph, states = network(llama, "int8")
    x, y = samples([20, 15, 18])
    x[:, :4] = x[0, :4]
    packs = pack_sharing(graph, x, y)
    assert sum(each["y"].size for each in packs) < 53
    wanted = gradient(reference(graph, states), pack(graph, x, y))
    assert distance(gradient(gpu_trainer(graph, states), packs), wanted) <= DISTANCE_MAX


def with_result(generator):
    yield (yield from generator)


def test_an_objective_weights_the_targets(llama):
    graph, states = network(llama, "bfloat16")
    start = {vnode: states[vnode] for vnode in states if graph.is_frozen(vnode)}
    gradients = []
    for make in (gpu_trainer, reference):
        objective = Rehearsal(samples([30, 12, 25], seed=1), Fraction(1, 2), None).at([range(5)])
        making = objective.batch(make(graph, start), samples(LENGTHS), np.arange(5), "")
        *_, batch = with_result(making)
        gradients.append(gradient(make(graph, states), batch.micro_batches, batch.token_weights))
    assert distance(*gradients) <= DISTANCE_MAX


def scaled(states, vnode, name, factor):
    tensors = decode_state(states[vnode])[0]
    tensors[name] *= factor
    return states | {vnode: encode_state(tensors, 0)}


@pytest.mark.filterwarnings("ignore:overflow|invalid value")  # in Triton's interpreter
def test_a_step_that_overflows_is_repeated_in_float32(llama, caplog):
    graph, states = network(llama, "")
    vnode = next(node.id for node in graph.nodes if node.type == "RotaryAttention")
    states = scaled(states, vnode, "param.q_proj.weight", 1e6)
    states = scaled(states, vnode, "param.k_proj.weight", 1e-6)
    with caplog.at_level(logging.INFO, "p2pnet.vnode"):
        assert_same_step(graph, states, gpu_trainer(graph, states), pack(graph, *samples(LENGTHS)))
    assert any("repeated in float32" in message for message in caplog.messages)


def test_a_step_that_is_not_finite_changes_nothing(llama):
    graph, states = network(llama, "")
    states = scaled(states, graph.hidden, "param.weight", np.nan)
    trainer = gpu_trainer(graph, states, backend_of("torch"))
    before = trainer.states()
    with pytest.raises(MalformedError, match="NaN or infinity in step 1"):
        trainer.step(pack(graph, *samples(LENGTHS)))
    assert trainer.states() == before


@pytest.mark.parametrize("side", [0, 1])
def test_an_unknown_token_never_reaches_the_card(llama, side):
    graph, states = network(llama, "int8")
    data = samples(LENGTHS)
    data[side][0, 20] = 96
    with pytest.raises(MalformedError, match="use 0 to 95"):
        gpu_trainer(graph, states).step(pack(graph, *data))


def test_a_stopped_trainer_gives_up(llama):
    graph, states = network(llama, "int8")
    (trainer := gpu_trainer(graph, states)).stop()
    with pytest.raises(CancelledByUs):
        trainer.step(pack(graph, *samples(LENGTHS)))


class WrongKernels(Kernels):
    def thin_product(self, *given):
        return 1.05 * super().thin_product(*given)


class UncompiledKernels(Kernels):
    def to_half(self, *parts):
        raise FileNotFoundError("no C compiler")


@pytest.mark.parametrize("has_working", [True, False])
def test_the_first_path_that_passes_its_check_is_used(llama, has_working, monkeypatch, caplog):
    graph, states = network(llama, "int4")
    working = [backend_of()] * has_working
    paths = [GpuBackend(UncompiledKernels()), GpuBackend(WrongKernels()), *working]
    monkeypatch.setattr(choice, "candidates", lambda device: paths)
    frozen = LocalTrainer(graph, states, 0, DEVICE).runner
    assert backend_for(graph, frozen) is next(iter(working), None)
    assert "no C compiler" in caplog.messages[0]
    assert "away from float32's" in caplog.messages[1]


@pytest.mark.parametrize(("error", "passes"), [(1.1, True), (np.inf, False)])
def test_one_sensitive_sample_does_not_fail_the_check_unless_it_overflows(
    llama, error, passes, monkeypatch
):
    """SmolLM2-135M's gradient is 8 % away for some random samples, and 0.5 % for most."""
    graph, states = network(llama, "int4")
    backend, real, errors = backend_of(), choice._gradient, iter([1, error])
    monkeypatch.setattr(choice, "candidates", lambda device: [backend])
    monkeypatch.setattr(choice, "_gradient", lambda *given: real(*given) * next(errors, 1))
    frozen = LocalTrainer(graph, states, 0, DEVICE).runner
    assert (backend_for(graph, frozen) is backend) == passes


def test_the_float32_backend_gives_the_results_of_separate_vnodes(llama):
    graph, states = network(llama, "")
    packs = pack(graph, *samples(LENGTHS))
    found = gradient(gpu_trainer(graph, states, FLOAT32), packs)
    assert distance(found, gradient(reference(graph, states), packs)) <= 1e-5


@needs_card
@pytest.mark.parametrize("path", PATHS)
def test_captured_graphs_have_the_bits_of_eager_passes(llama, path):
    graph, states = network(llama, "int4")
    trainer = gpu_trainer(graph, states, backend_of(path))
    batches = [pack(graph, *samples([40 - n, 3 + n, 17, 29], seed=n)) for n in range(4)]
    for number, packs in enumerate(batches):
        wanted = gradient(gpu_trainer(graph, states, backend_of(path)), packs)
        assert np.array_equal(gradient(trainer, packs), wanted)
        assert len(trainer.graphs) == min(1, number)
        if number == 2:  # a chat, for which int4 weights change their layout
            vnode = next(node.id for node in graph.nodes if node.type == "GatedMLP")
            trainer.runner.component(vnode).infer([torch.ones(1, 1, 32)])
