"""Rounds of one step: peers share a batch, and the outer step is the network's own AdamW."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from community_rounds import cheat, counted, quarantined
from objective_jobs import GRPO, imported, last_score, pairs, prompts
from packed_network import batch
from packed_rounds import Rounds, committed, positions_in, slow_down, texts
from planner_inputs import AFTER, BATCH, begin, ledger, peers, report
from rounding_emulation import emulate_rounding
from tiny_language import CONTEXT, language_graph
from virtual_time import InlineCompute

from p2pnet.client.log_reading import history_of
from p2pnet.compute.state import encode_state, view_state
from p2pnet.data.packing import pack, trained_tokens, with_shared_prefixes
from p2pnet.data.token_samples import IGNORED
from p2pnet.errors import MalformedError
from p2pnet.graph.adapters import Adaptation, usual_lr, with_adapters
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.lr_schedule import Schedule, usual_schedule
from p2pnet.graph.spec import load_spec
from p2pnet.hops.tensors import quantize_int8, through
from p2pnet.language.models.families import design
from p2pnet.log.jobs import NO_TERMS, begun, schedule_of
from p2pnet.rounds.algorithm.assignments import Assignment, count
from p2pnet.rounds.algorithm.inner_loop import InnerLoop, RoundStart
from p2pnet.rounds.algorithm.outer_optimizer import OuterOptimizer
from p2pnet.rounds.algorithm.outer_step import parameter_changes, weights_in
from p2pnet.rounds.community.member.aggregator import Aggregator
from p2pnet.rounds.planning.job_view import JobView
from p2pnet.rounds.planning.round_sizes import Conditions, Workload, choose
from p2pnet.rounds.planning.sample_shares import divide_by_tokens
from p2pnet.training.audit import audit
from p2pnet.vnode.training.local_trainer import LocalTrainer

__all__ = ["committed"]
pytestmark = pytest.mark.runs_on("virtual asyncio")

ADAMW = {"lr": 0.01, "weight_decay": 0.1, "betas": [0.8, 0.9]}
PLAIN = language_graph(max_length=CONTEXT, optimizer={"type": "AdamW", **ADAMW})
ONE_STEP = replace(PLAIN, rounds=1)


def llama(width: int) -> CompiledGraph:
    config = {
        "model_type": "llama", "hidden_size": width, "intermediate_size": 3 * width,
        "num_hidden_layers": 1, "num_attention_heads": 4, "vocab_size": 64,
        "max_position_embeddings": 64,
    }  # fmt: skip
    return load_spec({"name": "base", **design(config).spec})


def gradient_of(packs: list[Any]) -> np.ndarray:
    """The gradient of the summed loss, as one vector."""
    trainer = LocalTrainer(replace(PLAIN, clip_norm=0.0), {}, 0, is_inner_loop=True)
    list(trainer.passes(packs, applies=False))
    return np.concatenate([*map(np.ravel, trainer.gradients(trainer.metrics.samples).values())])


def quantize(values: np.ndarray) -> np.ndarray:
    return np.frombuffer(quantize_int8(values.ravel()), np.uint8)


def outer_step(state: bytes, gradient: Any, after: int, job_after: int = 0) -> bytes:
    optimizer = OuterOptimizer(ONE_STEP, after, after + 1, job_after, NO_TERMS)
    return optimizer.apply("v", state, lambda key: quantize(gradient))[0]


# The arithmetic


def test_the_outer_step_is_torchs_adamw() -> None:
    first, *gradients = np.random.default_rng(0).standard_normal((9, 4, 64), np.float32)
    state, param = encode_state({"param.w": first}, 0), torch.tensor(first, requires_grad=True)
    reference = torch.optim.AdamW([param], **ADAMW)
    for after, gradient in enumerate(gradients):
        state = outer_step(state, gradient, after)
        param.grad = torch.from_numpy(through(gradient, "int8"))
        reference.step()
    rounding = len(gradients) * ADAMW["lr"] / 254  # of the deltas
    np.testing.assert_allclose(view_state(state)[0]["param.w"], param.detach(), atol=rounding)


def test_a_new_job_and_a_longer_round_discard_the_moments() -> None:
    weights, one, other = np.random.default_rng(0).standard_normal((3, 4, 64), np.float32)
    state = outer_step(encode_state({"param.w": weights}, 0), one, 0)
    bare = encode_state({"param.w": view_state(state)[0]["param.w"]}, 1)
    assert outer_step(state, other, 1) != outer_step(bare, other, 1)
    assert outer_step(state, other, 1, job_after=1) == outer_step(bare, other, 1)
    longer, _ = OuterOptimizer(ONE_STEP, 1, 11).apply("v", state, lambda key: quantize(other))
    assert list(view_state(longer)[0]) == ["opt.w.momentum_buffer", "param.w"]
    assert "opt.w.momentum_buffer" not in view_state(outer_step(longer, one, 11))[0]


@pytest.mark.parametrize(("is_single", "factor"), [(True, 1), (False, 2.25)])
def test_an_adapters_single_update_gets_no_momentum(is_single: bool, factor: float) -> None:
    adapter = with_adapters(PLAIN, Adaptation(rounds="auto"))
    ones = np.ones((4, 64), np.float32)
    state = encode_state({"param.w": 0 * ones, "opt.w.momentum_buffer": 3 * ones}, 10)
    optimizer = OuterOptimizer(adapter, 10, 20, is_single=is_single)
    new, _ = optimizer.apply("v", state, lambda key: quantize(ones))
    np.testing.assert_allclose(view_state(new)[0]["param.w"], -factor * ones, rtol=1e-3)


async def test_trusted_nodes_repeat_the_outer_step_of_a_single_update(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(JobView, "plans_gradients", False)
    monkeypatch.setattr(JobView, "slots", 1)
    repeated, repeat = [], Aggregator._repeat

    async def recorded(self: Aggregator, base: Any, result: Any) -> Any:
        made = await repeat(self, base, result)  # which compares the digests
        repeated.append(result.is_single)
        return made

    monkeypatch.setattr(Aggregator, "_repeat", recorded)
    async with imported(tmp_path, "ab", trusted="ab") as (_, base):
        await (await base.adapter(2)).train(texts(30), batch_size=1)
    assert repeated == [True] * 3


@pytest.mark.parametrize(("is_alone", "least", "most"), [(True, 0, 0.02), (False, 0.1, 0.4)])
async def test_an_only_trainer_hardly_rounds_its_gradient(
    is_alone: bool, least: float, most: float
) -> None:
    graph = ONE_STEP
    trainer, data = LocalTrainer(replace(PLAIN, clip_norm=0.0), {}, 0), batch(5)
    start = RoundStart(graph, 0, trainer.states())
    assigned = replace(Assignment.of((range(5),), 1, 1), is_gradient=True, has_8_bits=is_alone)
    update, _ = await InnerLoop(InlineCompute()).train(start, "a", data, assigned)
    found = np.concatenate([*parameter_changes(graph, start.states, update)])
    list(trainer.passes(pack(PLAIN, *data), applies=False))
    by_name = trainer.gradients(trainer.metrics.samples)
    names = (name for vnode in graph.vnodes() for name in weights_in(vnode, start.states[vnode]))
    exact = np.concatenate([by_name[name].ravel() for name in names])
    assert least < np.linalg.norm(found - exact) / np.linalg.norm(exact) < most


@pytest.mark.parametrize("is_single", [False, True])
def test_the_outer_step_hardly_rounds_a_single_update(is_single: bool) -> None:
    graph = with_adapters(PLAIN, Adaptation(rounds="auto"))
    update = np.random.default_rng(0).standard_normal((4, 256), np.float32)
    optimizer = OuterOptimizer(graph, 1, 20, 1, is_single=is_single)
    state = encode_state({"param.w": 0 * update}, 10)
    new, _ = optimizer.apply("v", state, lambda key: quantize(update))
    assert (np.std(view_state(new)[0]["param.w"] + update) < 0.02) == is_single


def test_the_gradients_of_unequal_shares_add_up_to_the_batchs() -> None:
    x, y = batch(5)
    parts = [gradient_of(pack(PLAIN, x[rows], y[rows])) for rows in (slice(2), slice(2, None))]
    np.testing.assert_allclose(sum(parts), gradient_of(pack(PLAIN, x, y)), rtol=1e-3, atol=1e-3)


def test_a_common_prompt_is_computed_once_and_gives_the_same_gradient() -> None:
    x = np.array([[1, 2, 3, 4], [5, 2, 3, 4], [1, 2, 3, 6], [1, 7, 3, 4]])
    y = np.where(np.arange(4) < 2, IGNORED, x + 1)
    (whole,) = pack(PLAIN, x, y)
    shared = with_shared_prefixes(PLAIN, whole)
    assert shared["y"].size == 16 - 2 - 1
    assert trained_tokens(shared["y"]) == 8
    np.testing.assert_allclose(gradient_of([shared]), gradient_of([whole]), rtol=1e-3, atol=1e-3)


# The plan


def test_a_batch_is_divided_by_tokens_and_speed() -> None:
    lengths = dict(enumerate([100, 400, 100, 200, 200, 200]))
    plan = divide_by_tokens(lengths, {"fast": 2, "usual": 1, "crawling": 0.1}, 16, {})
    tokens = {peer: sum(lengths[at] for some in own for at in some) for peer, own in plan.items()}
    assert tokens == {"fast": 800, "usual": 400}


def test_a_stragglers_samples_go_to_the_others() -> None:
    rounds, trained = ledger(4, ONE_STEP, keeps_work=False), []
    for after in range(AFTER, AFTER + 4):
        shares = list(begin(rounds, after, peers(4)).values())[after == AFTER :]
        trained += [at for each in shares for some in each.positions for at in some]
        assert rounds.conclude(list(map(report, shares)), {}) == after + 1
    assert sorted(trained) == list(range(4 * BATCH))


def test_the_next_plan_uses_the_measured_lengths() -> None:
    rounds = ledger(4, ONE_STEP, keeps_work=False)
    rounds.measured([10] * 4 * BATCH)
    rounds.conclude(list(map(report, begin(rounds, AFTER, peers(2)).values())), {})
    assert rounds.upcoming == list(range(BATCH, 4 * BATCH))
    rounds.measured([10] * (BATCH - 1) + [70])
    plan = begin(rounds, AFTER + 1, peers(2))
    assert [(each.samples, each.length) for each in plan.values()] == [(1, 7), (7, 1)]


def test_a_small_round_of_several_steps_is_divided_by_tokens_too() -> None:
    adapter = with_adapters(llama(576), Adaptation(rounds="auto"))
    rounds = ledger(30, adapter, keeps_work=False)
    tokens = [60 if at < 10 else 4 for at in rounds.upcoming]
    rounds.measured(tokens)
    plan = begin(rounds, AFTER, peers(2), Conditions(machines=2, trainers=2, speed=1.0)).values()
    assert [each.steps for each in plan] == [10, 10]
    trained = [[at for some in each.positions for at in some] for each in plan]
    assert sorted(trained[0] + trained[1]) == list(range(10 * BATCH))
    assert [sum(tokens[at] for at in own) for own in trained] == [440, 440]
    # Their speeds will not depend on these samples' being longer than the job's others.
    assert [each.length for each in plan] == pytest.approx([11 / (1520 / 240)] * 2)


def test_the_first_samples_tell_the_planner_their_length() -> None:
    adapter = with_adapters(llama(576), Adaptation(rounds="auto"))
    rounds = ledger(4, adapter, keeps_work=False)
    assumed = rounds.view(AFTER, Conditions()).work.usual_speed
    assert rounds.upcoming == list(range(4 * BATCH))
    rounds.measured([1] * BATCH)
    assert rounds.view(AFTER, Conditions()).work.usual_speed > assumed


def test_a_gradient_of_several_steps_is_refused() -> None:
    invalid = replace(Assignment.of((range(4),), 2, 1), is_gradient=True)
    with pytest.raises(MalformedError):
        Assignment.from_proto(invalid.to_proto())


@pytest.mark.parametrize(
    ("overhead_s", "was_gradient", "is_gradient"),
    [(0.5, None, True), (1, None, False), (1, True, True), (2, True, False), (0.5, False, False)],
)
def test_overhead_decides_the_kind_of_round(
    overhead_s: float, was_gradient: bool | None, is_gradient: bool
) -> None:
    work = Workload(400, 8, 8, 8, 0, values=2_400_000, has_gradients=True)
    given = Conditions(8, 4, speed=0.25, overhead_s=overhead_s, has_aggregator=True)
    assert choose(work, given, was_gradient=was_gradient).is_gradient == is_gradient


# The schedule


def test_the_usual_schedule_warms_up_holds_and_falls() -> None:
    rates = [usual_schedule(42, None).rate(number, 42) for number in (1, 3, 23, 33, 42)]
    assert rates == pytest.approx([1 / 3, 1, 1, 0.5, 0.05])
    assert usual_schedule(10**6, None).warmup == 100


@pytest.mark.more
async def test_that_schedule_is_the_default(tmp_path: Path) -> None:
    async with imported(tmp_path) as (_, base):
        network = await base.adapter(2, rounds=20)
        for options, expected in (
            ({}, Schedule("wsd", 1)),
            ({"warmup": 0}, Schedule("wsd")),
            ({"schedule": "constant"}, Schedule()),
        ):
            await network.train(texts(20), batch_size=1, **options)
            assert schedule_of(begun((await network.status()).job.begin)) == expected


@pytest.mark.parametrize(("width", "lr"), [(64, 1e-3), (576, 1e-3), (2048, 3e-4), (4096, 2e-4)])
def test_a_wider_model_gets_a_lower_rate(width: int, lr: float) -> None:
    assert usual_lr(with_adapters(llama(width), Adaptation(rounds=1))) == lr


@pytest.mark.more
async def test_only_a_new_adapter_with_that_schedule_gets_the_higher_rate(tmp_path: Path) -> None:
    async with imported(tmp_path) as (_, base):
        for options, lr in (
            ({"name": "new", "rounds": 20}, 1e-3),
            ({"name": "synchronous", "rounds": 0}, 2e-4),
            ({"name": "given", "rounds": 20, "lr": 2e-4}, 2e-4),
            ({"name": "given", "rounds": 20}, 2e-4),
        ):
            assert (await (await base.adapter(2, **options)).graph()).optimizer.config["lr"] == lr


# Jobs


@pytest.mark.more
async def test_a_community_learns_as_one_machine_does_despite_a_cheater(
    tmp_path: Path, committed: Rounds
) -> None:
    options = {"batch_size": 6, "validation": texts(110)[100:], "schedule": "cosine"}
    async with imported(tmp_path, "abxyz", trusted="ab") as (swarm, base):
        for node in swarm.nodes.values():
            slow_down(node, 0.5)
        cheat(swarm["z"], "with-standing")
        shared = await base.adapter(2, lr=0.02, rounds=1)
        await shared.train(texts(96), **options)
        assert quarantined(swarm) == ["z"]
        assert set("".join(counted(swarm))) >= {"x", "y"}
        assert positions_in(committed) == list(range(96))
        states = (await shared._client.session.commit(shared.info)).states.values()
        assert all(swarm["b"].store.has(ref.digest.hex()) for ref in states)

        alone = await base.adapter(2, lr=0.02, rounds=0, name="alone")
        before = (await alone.evaluate(options["validation"]))["loss"]
        await alone.train(texts(96), **options)
        ours, theirs = [before - (await last_score(each))["loss"] for each in (shared, alone)]
        assert ours > 0.9 * theirs > 1


@pytest.mark.more
async def test_objectives_train_in_rounds_of_one_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "ComputePool", InlineCompute)
    async with imported(tmp_path, "ab") as (swarm, base):
        await emulate_rounding(swarm)
        dpo = await base.adapter(2, lr=0.02, rounds=1)
        held_out = pairs(range(90, 93))
        await dpo.train(pairs(range(16)), objective="dpo", batch_size=2, validation=held_out)
        assert (await last_score(dpo))["loss"] < 0.4
        found = await dpo.audit(pairs(range(16)), batch_size=2)
        assert (found.is_clear, found.host, found.why) == (True, "", "")

        grpo = await base.adapter(2, lr=0.05, rounds=1, name="grpo")
        # With the default of 4 replies, the gain depends mostly on the seed.
        first, _, last = await grpo.train(prompts(range(16)), epochs=3, group_size=16, **GRPO)
        assert last["reward"] > first["reward"] + 0.1


@pytest.mark.parametrize(
    ("given", "sizes"), [({}, (4, 4, 128)), ({"group_size": 8, "batch_size": 2}, (2, 8, 128))]
)
async def test_grpo_samples_little_by_default(
    tmp_path: Path, given: dict[str, int], sizes: tuple[int, ...]
) -> None:
    async with imported(tmp_path) as (_, base):
        adapter = await base.adapter(2, rounds=2)
        await adapter.begin_job(prompts(range(8)), objective="grpo", reward="json", **given)
        begin = (await history_of(adapter._network.session, adapter._network.info)).job.begin
    assert (begin.batch_size, begin.objective.group_size, begin.objective.reply_tokens) == sizes


def test_a_peer_that_must_first_finish_a_replay_gets_less() -> None:
    lengths, speeds = dict.fromkeys(range(4), 1.0), dict.fromkeys("abc", 1.0)
    plan = divide_by_tokens(lengths, speeds, 16, {"a": 2.5, "b": 1.5})
    assert {peer: count(own) for peer, own in plan.items()} == {"b": 1, "c": 3}
