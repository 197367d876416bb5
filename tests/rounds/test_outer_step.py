"""DiLoCo's inner loop, pseudo-gradients and outer step."""

from __future__ import annotations

import asyncio
import io
import threading
import tracemalloc
from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from small_network import batch, small_graph

from p2pnet.base.keys import sha256
from p2pnet.compute.optimizers import COUPLED_STEP_MAX, Optimizer
from p2pnet.compute.state import OPTIMIZER, PARAM, decode_state, encode_state
from p2pnet.errors import CancelledByUs, MalformedError
from p2pnet.graph.round_needs import sent_delta_bytes
from p2pnet.graph.settings import TARGET
from p2pnet.hops.tensors import Array, compressed, quantize_int8
from p2pnet.log.jobs import TrainingTerms
from p2pnet.rounds.algorithm import inner_loop
from p2pnet.rounds.algorithm.assignments import Assignment
from p2pnet.rounds.algorithm.buckets import Bucket
from p2pnet.rounds.algorithm.outer_optimizer import OuterOptimizer
from p2pnet.rounds.algorithm.outer_step import (
    OuterStep,
    apply_outer_step,
    encode_pseudo_gradient,
    local_graph,
    parameter_changes,
    trained,
)
from p2pnet.rounds.algorithm.update_weights import pseudo_gradient_weights
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner

GRAPH = small_graph(rounds={"steps": 3}, cut_every=3)


def states(number: int) -> dict[str, bytes]:
    """Returns random weights for the whole network."""
    rng = np.random.default_rng(number)
    found = {}
    for vnode in GRAPH.vnodes():
        shapes = GRAPH.node(vnode).param_shapes.items()
        tensors = {PARAM + name: rng.standard_normal(shape).astype("f4") for name, shape in shapes}
        found[vnode] = encode_state(tensors, 0)
    return found


def weights(states: Mapping[str, bytes]) -> dict[str, Array]:
    return {
        f"{vnode}.{name.removeprefix(PARAM)}": array
        for vnode, data in states.items()
        for name, array in decode_state(data)[0].items()
        if name.startswith(PARAM)
    }


def update(peer: str, before: Mapping[str, bytes], after: Mapping[str, bytes]) -> bytes:
    return encode_pseudo_gradient(local_graph(GRAPH, peer, 0), before, after, 0)


def test_pseudo_gradient_and_outer_step_do_not_copy_whole_states() -> None:
    here, unused = states(0), {f"{OPTIMIZER}unused": np.zeros(1 << 20, np.float32)}
    large = {vnode: encode_state(decode_state(here[vnode])[0] | unused, 0) for vnode in here}
    update("a", here, here)  # loads modules
    tracemalloc.start()
    try:
        apply_outer_step(GRAPH, large, {"a": (1, update("a", large, large))}, 3)
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()


def test_outer_optimizer_matches_torch_with_momentum_warm_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Bucket, "quantize", lambda self, values, *_: self.split(values))
    monkeypatch.setattr(Bucket, "dequantize", Bucket.join)
    means = np.random.default_rng(0).standard_normal((6, 64), np.float32)
    param, state = torch.zeros(64), encode_state({f"{PARAM}w": 0 * means[0]}, 0)
    sgd = torch.optim.SGD([param], lr=1.0, momentum=0.8, nesterov=True)
    for number, momentum in enumerate((1e-9, 1 / 2, 2 / 3, 3 / 4, 0.8, 0.8)):
        sgd.param_groups[0]["momentum"], param.grad = momentum, torch.tensor(means[number])
        sgd.step()
        optimizer = OuterOptimizer(GRAPH, 3 * number, 3 * number + 3)
        state, _ = optimizer.apply("v", state, {f"v/{PARAM}w": means[number]}.__getitem__)
        tensors, step = decode_state(state)
        assert step == 3 * number + 3
        np.testing.assert_allclose(tensors[f"{PARAM}w"], param, rtol=1e-4, atol=1e-4)


def test_updates_are_averaged_by_their_samples() -> None:
    here = states(0)
    updates = {peer: (n, update(peer, here, states(7 * n))) for peer, n in (("a", 1), ("b", 3))}
    a, b = (np.concatenate([*parameter_changes(GRAPH, here, data)]) for _, data in updates.values())
    outer = OuterStep(OuterOptimizer(GRAPH, 0, 3), here)
    for peer, (size, data) in updates.items():
        outer.inspect(peer, size, io.BytesIO(data))
    for vnode, state in here.items():
        outer.apply(vnode, state)
    mean = np.concatenate([*parameter_changes(GRAPH, here, encode_state(outer.mean, 3))])
    np.testing.assert_allclose(mean, a / 4 + 3 * b / 4, atol=np.abs(mean).max() / 127)


def test_the_order_of_updates_does_not_matter() -> None:
    here = states(0)
    updates = {peer: (2, update(peer, here, states(number))) for number, peer in enumerate("abc")}
    backwards = dict(reversed(updates.items()))
    assert apply_outer_step(GRAPH, here, updates, 3) == apply_outer_step(GRAPH, here, backwards, 3)


def test_an_invalid_update_is_left_out_by_all() -> None:
    here = states(0)
    good = {"a": (2, update("a", here, states(1)))}
    tensors, _ = decode_state(good["a"][1])
    scale = tensors["fc1/param.weight"]
    scale[:4] = np.array([np.inf], "<f4").view(np.uint8)
    bad = {"b": (2, b"nothing"), "c": (2, encode_state(tensors, 0)), "d": (2, here["fc1"])}
    found, invalid = apply_outer_step(GRAPH, here, good | bad, 3)
    assert found == apply_outer_step(GRAPH, here, good, 3)[0]
    assert sorted(invalid) == ["b", "c", "d"]
    with pytest.raises(MalformedError, match="no valid update"):
        apply_outer_step(GRAPH, here, bad, 3)


def test_huge_update_is_clipped_to_twice_the_others() -> None:
    samples = dict.fromkeys("abc", 4)
    assert pseudo_gradient_weights(samples, {"a": 1.0, "b": 1.2, "c": 600.0})["c"] == pytest.approx(
        2.4 / 1800
    )
    assert pseudo_gradient_weights(samples, {"a": 1.0, "b": 1.2, "c": 2.0}) == dict.fromkeys(
        "abc", 1 / 3
    )
    # A tiny update does not clip the others, and with two updates neither is clipped.
    assert pseudo_gradient_weights(samples, {"a": 1.0, "b": 1.2, "c": 1e-9})["a"] == 1 / 3
    assert pseudo_gradient_weights({"a": 1, "b": 3}, {"a": 1.0, "b": 900.0}) == {
        "a": 0.25,
        "b": 0.75,
    }


def test_statistics_are_averaged() -> None:
    graph = small_graph(rounds={}, cut_every=30, nodes=[
        {"id": "fc1", "type": "Linear", "config": {"in_features": 6, "out_features": 3}},
        {"id": "norm", "type": "BatchNorm1d", "config": {"num_features": 3}},
    ])  # fmt: skip
    here = LocalTrainer(local_graph(graph, "", 0), {}, 0).states()
    assert trained(graph) == ("fc1", "norm", "loss")
    updates = {}
    for peer, count in (("a", 1), ("b", 3)):
        tensors = decode_state(here["norm"])[0]
        tensors["buffer.running_mean"] += np.float32(count)
        tensors["buffer.num_batches_tracked"] += count
        after = here | {"norm": encode_state(tensors, 0)}
        updates[peer] = count, encode_pseudo_gradient(local_graph(graph, peer, 0), here, after, 0)
    norm = decode_state(apply_outer_step(graph, here, updates, 30)[0]["norm"])[0]
    assert norm["buffer.running_mean"].tolist() == [2.5] * 3
    assert norm["buffer.num_batches_tracked"] == 3


def test_inner_loop_depends_on_weights_samples_and_peer_id() -> None:
    here = states(0)

    def report(peer: str) -> bytes:
        graph = local_graph(GRAPH, peer, 6)
        trainer = LocalTrainer(graph, here, 0)
        for step in range(GRAPH.rounds):
            x, y = batch(step + 1)
            trainer.step([{"x": x, TARGET: y}])
        return encode_pseudo_gradient(graph, here, trainer.states(), 6)

    assert report("a") == report("a")
    assert report("a") != report("b")  # different rounding noise


@pytest.mark.parametrize(("warmup", "beta"), [(0, 0.9), (2, 0.5), (6, 2 / 3), (30, 0.9)])
def test_inner_loop_warms_up_adam_in_each_round(
    warmup: int, beta: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    graph = small_graph(
        rounds={"warmup": warmup}, cut_every=30, optimizer={"type": "AdamW", "lr": 0.01},
        nodes=[{"id": "fc", "type": "Linear", "config": {"in_features": 6, "out_features": 3}}],
    )  # fmt: skip
    here, (x, y) = LocalTrainer(local_graph(graph, "", 0), {}, 0).states(), batch(1)
    made: list[Mapping[str, bytes]] = []
    monkeypatch.setattr(
        inner_loop.outer_step, "encode_pseudo_gradient", lambda *given: made.append(given[2])
    )
    compute = ComputePool()
    try:
        trains = inner_loop.InnerLoop(compute)
        start = inner_loop.RoundStart(graph, 0, here)
        asyncio.run(trains.train(start, "a", (x, y), Assignment(9, len(x))))
    finally:
        compute.close()

    layer = torch.nn.Linear(6, 3)
    layer.load_state_dict({name[3:]: torch.tensor(array) for name, array in weights(here).items()})
    adam = torch.optim.AdamW(layer.parameters(), betas=(beta, 0.999))
    for step in range(1, 10):
        adam.param_groups[0]["lr"] = 0.01 * min(1, step / (warmup or 1))
        adam.zero_grad()
        torch.nn.functional.cross_entropy(layer(torch.tensor(x)), torch.tensor(y)).backward()
        adam.step()
    np.testing.assert_allclose(weights(made[0])["fc.weight"], layer.weight.detach(), atol=1e-5)


def test_cancelling_an_inner_loop_ends_its_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    graph, (x, y) = small_graph(rounds={}, cut_every=30), batch(1)
    start = inner_loop.RoundStart(graph, 0, LocalTrainer(local_graph(graph, "", 0), {}, 0).states())
    has_begun, is_cancelled, ends = threading.Event(), threading.Event(), []
    forward = StageRunner.do_forward

    def held_up(*arguments: Any) -> Any:
        has_begun.set()
        assert is_cancelled.wait(60)
        try:
            return forward(*arguments)
        except CancelledByUs:
            ends.append("interrupted")
            raise

    async def cancel(compute: ComputePool) -> None:
        loop = inner_loop.InnerLoop(compute)
        training = asyncio.create_task(loop.train(start, "a", (x, y), Assignment(2, len(x))))
        assert await asyncio.to_thread(has_begun.wait, 60)
        training.cancel()
        await asyncio.wait([training])
        is_cancelled.set()
        await compute.run(ends.append, "next work")

    monkeypatch.setattr(StageRunner, "do_forward", held_up)
    with closing(ComputePool()) as compute:
        asyncio.run(cancel(compute))
    assert ends == ["interrupted", "next work"]


def test_rare_tokens_get_small_steps_and_frequent_ones_bounded_steps() -> None:
    gradient = torch.zeros(100, 2)
    gradient[:2] = torch.tensor([[1.0, 2.0], [1e-4, 2e-4]])
    params = {"table": torch.zeros(100, 2), "other": torch.zeros(2, 2)}
    adam = Optimizer("AdamW", {"lr": 0.1})
    for _ in range(2):
        adam.step(params, [gradient, gradient[:2]], TrainingTerms(vocabulary=100))
    expected = -0.2 * gradient / gradient.square().mean(0).sqrt()
    expected[0] = -0.2 * COUPLED_STEP_MAX
    np.testing.assert_allclose(params["table"], expected, rtol=1e-3)
    np.testing.assert_allclose(params["other"], -0.2, rtol=1e-3)


def test_a_new_job_begins_without_momentum() -> None:
    updates = {"a": (1, update("a", states(0), states(1)))}
    moving, _ = apply_outer_step(GRAPH, states(0), updates, 30, 27)
    resting = {
        vnode: encode_state({k: v for k, v in decode_state(state)[0].items() if PARAM in k}, 30)
        for vnode, state in moving.items()
    }

    def is_same(job_after: int) -> bool:
        first, second = (
            weights(apply_outer_step(GRAPH, each, updates, 33, 30, job_after)[0])
            for each in (moving, resting)
        )
        return all(np.array_equal(first[name], second[name]) for name in first)

    assert is_same(job_after=30)
    assert not is_same(job_after=0), "a resumed job keeps it"


def test_the_outer_step_is_unchanged() -> None:
    """See `test_recorded_arithmetic`."""
    here = states(0)
    for step in (3, 6, 9):
        updates = {peer: (n, update(peer, here, states(n))) for n, peer in enumerate("abc", step)}
        here, _ = apply_outer_step(GRAPH, here, updates, step, step - 3)
    assert sha256(b"".join(here.values())).hex()[:16] == "1e7f2396db1ec4cd"


def test_a_delta_is_as_small_as_planned_and_its_errors_cancel_over_rounds() -> None:
    graph = replace(GRAPH, round_momentum=0.0)
    mean = np.random.default_rng(0).standard_normal(1 << 16, np.float32)
    quantized = np.frombuffer(quantize_int8(mean), np.uint8)
    state, errors = encode_state({f"{PARAM}w": np.zeros_like(mean)}, 0), []
    for step in range(1, 17):
        state, delta = OuterOptimizer(graph, step - 1, step).apply("v", state, lambda _: quantized)
        errors.append(np.std(decode_state(state)[0][f"{PARAM}w"] / step + mean))
    sent = compressed(delta[f"v/{PARAM}w"].tobytes())
    assert len(sent) / mean.size == pytest.approx(sent_delta_bytes(graph), abs=0.05)
    assert errors[0] < 0.1
    assert errors[-1] < errors[0] / 3


@pytest.mark.parametrize("kind", ["momentum_buffer", "exp_avg"])
def test_a_commit_with_either_optimizers_state_is_served_and_trained_on(kind: str) -> None:
    stored, runner = {}, StageRunner(GRAPH, GRAPH.vnodes())
    for vnode, state in states(0).items():
        params = {name: each for name, each in decode_state(state)[0].items() if PARAM in name}
        kept = {f"{OPTIMIZER}{name.removeprefix(PARAM)}.{kind}": params[name] for name in params}
        stored[vnode] = encode_state(decode_state(state)[0] | kept, 3)
        assert runner.do_make(vnode, stored[vnode]) == 3
    updates = {"a": (1, update("a", states(0), states(1)))}
    found, fresh = (apply_outer_step(GRAPH, each, updates, 6, 3)[0] for each in (stored, states(0)))
    assert (found == fresh) == (kind != "momentum_buffer"), "it resets all but its own state"
