"""Muon follows torch.optim.Muon, leaves all but hidden matrices to AdamW, and can be resumed."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from three_models import MODELS, batches, graph_of, one_thread, parts

from p2pnet.compute.newton_schulz import orthogonalize
from p2pnet.compute.optimizers import Optimizer
from p2pnet.errors import SpecError
from p2pnet.from_torch.torch_optimizer import read_optimizer
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.muon import hidden_matrices, muon_flops
from p2pnet.graph.spec import load_spec
from p2pnet.log.jobs import TrainingTerms
from p2pnet.orchestrator.placement.cost_model import work_of
from p2pnet.vnode.training.component_factory import make_component
from p2pnet.vnode.training.local_trainer import LocalTrainer


def random(*shape: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def network(optimizer: str = "Muon", **settings: Any) -> CompiledGraph:
    nodes = {
        "tokens": ("Embedding", {"num_embeddings": 9, "embedding_dim": 8}),
        "mlp": ("GatedMLP", {"in_features": 8, "hidden": 16}),
        "norm": ("LayerNorm", {"normalized_shape": [4, 8]}),
        "wide": ("Linear", {"in_features": 8, "out_features": 32}),
        "out": ("Linear", {"in_features": 32, "out_features": 9}),
        "squash": ("Tanh", {}),
    }
    spec = {
        "name": "small",
        "inputs": {"x": {"shape": [4], "dtype": "int64"}},
        "nodes": [
            {"id": id, "type": kind, "config": config, "inputs": [source]}
            for source, (id, (kind, config)) in zip(["x", *nodes], nodes.items(), strict=False)
        ],
        "loss": {"id": "loss", "type": "MSELoss", "inputs": ["squash"]},
        "optimizer": {"type": optimizer},
    }
    return load_spec(spec | settings)


@pytest.mark.parametrize("shape", [(24, 64), (64, 24), (16, 4, 3, 3)], ids=str)
@pytest.mark.parametrize("exact", [False, True])
def test_steps_equal_torchs_but_for_its_bfloat16(shape: tuple[int, ...], exact: bool) -> None:
    start = random(*shape)
    ours, theirs = start.clone(), start.flatten(1).clone()
    optimizer = Optimizer("Muon", {"lr": 0.01, "weight_decay": 0.1}, hidden=["w"], exact=exact)
    reference = torch.optim.Muon([theirs], 0.01, 0.1, 0.9, adjust_lr_fn="match_rms_adamw")
    for step in range(1, 6):
        theirs.grad = random(*shape, seed=step).flatten(1)
        optimizer.step({"w": ours}, [theirs.grad.view(shape).clone()])
        reference.step()
    assert (ours.flatten(1) - theirs).norm() < 0.02 * (theirs - start.flatten(1)).norm()
    assert optimizer.state["w"].keys() == optimizer.kept(shape, "w").keys()


@pytest.mark.parametrize("terms", [TrainingTerms(), TrainingTerms(vocabulary=9)])
def test_other_parameters_get_adamws_bits(terms: TrainingTerms) -> None:
    found = []
    for kind in ("Muon", "AdamW"):
        params = {"embedding": random(9, 8), "bias": random(8)}
        optimizer = Optimizer(kind, {"betas": [0.9, 0.95]})
        for step in range(3):
            optimizer.step(params, [random(9, 8, seed=step), random(8, seed=step)], terms)
        found.append(params.values())
    assert all(map(torch.equal, *found))


def test_only_hidden_matrices_are_orthogonalized_and_cost_time() -> None:
    graph = network()
    assert {
        vnode: names for vnode in graph.vnodes() if (names := hidden_matrices(graph, vnode))
    } == {
        "mlp": ("gate_proj.weight", "up_proj.weight", "down_proj.weight"),
        "wide": ("weight",),
    }
    extra = work_of(graph, "wide", 2) - work_of(network("AdamW"), "wide", 2)
    assert extra == muon_flops(graph, "wide") == 5 * (4 * 8 * 8 * 32 + 2 * 8**3)


def test_the_exact_iteration_does_not_depend_on_the_order_of_sums() -> None:
    matrix = random(48, 300) * random(48, 1, seed=1).exp()
    exact, usual = orthogonalize(matrix, exact=True), orthogonalize(matrix)
    assert torch.equal(orthogonalize(matrix.flip(0, 1), exact=True).flip(0, 1), exact)
    assert not torch.equal(orthogonalize(matrix.flip(0, 1)).flip(0, 1), usual)
    assert (exact - usual).norm() < 0.01 * usual.norm()


def test_replicas_use_the_exact_iteration() -> None:
    found = []
    for dims in ((), (0, 1)):
        component = make_component(network(replicas=2), "wide")
        component.params["weight"].data.zero_()
        component.apply([random(32, 8).flip(dims), random(32)])
        found.append(component.params["weight"].flip(dims))
    assert torch.equal(*found)


@pytest.mark.parametrize("exact", [False, True])
def test_an_unused_expert_stays_unchanged(exact: bool) -> None:
    assert not orthogonalize(torch.zeros(4, 6), exact=exact).any()


@pytest.mark.parametrize("name", MODELS)
def test_training_resumes_from_saved_states(name: str) -> None:
    graph = graph_of(name, "Muon")
    steps = [[{"x": x, "y": y} for x, y in parts(batch, 1)] for batch in batches(name, 2)]
    with one_thread():
        whole = LocalTrainer(graph, {}, 0)
        whole.step(steps[0])
        resumed = LocalTrainer(graph, whole.states(), 1)
        assert resumed.step(steps[1]) == whole.step(steps[1])
    assert resumed.states() == whole.states()
    assert any(b"momentum_buffer" in state for state in whole.states().values())


def test_torchs_class_is_refused_for_its_other_settings() -> None:
    with pytest.raises(SpecError, match="has AdamW's settings"):
        read_optimizer(torch.optim.Muon, torch.nn.Identity())
