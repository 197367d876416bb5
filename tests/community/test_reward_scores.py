"""`evaluate` scores replies with a reward, and a release carries that score."""

import shlex
from functools import partial

import pytest
from community_club import founded
from objective_jobs import GRPO, earlier_rewards, imported, pairs, write_model

from p2pnet.cli.community.releases import _release_text
from p2pnet.client.callbacks import Callback
from p2pnet.compute.backends.cpu.kernels import codegen, matmul
from p2pnet.errors import RefusedError, UsageError

pytestmark = pytest.mark.runs_on("virtual asyncio")

PLAIN_CPU = codegen.Cpu("generic", ("+avx", "+fma", "+f16c"))
PROMPTS = [{"prompt": f"{number}?"} for number in range(20)]


@pytest.mark.more
async def test_reward_is_the_share_of_right_greedy_replies_on_any_cpu(tmp_path, monkeypatch):
    async with imported(tmp_path / "this") as (_, model):
        rows = []
        for number, row in enumerate(PROMPTS):
            messages = [{"role": "user", "content": row["prompt"]}]
            reply = "".join([text async for text in model.chat(messages, tokens=6, temperature=0)])
            rows.append(row | {"answer": reply if number % 4 else "wrong"})
    if codegen.this_cpu().has("avx", "fma", "f16c"):
        for module in (codegen, matmul):
            monkeypatch.setattr(module, "this_cpu", lambda: PLAIN_CPU)
    async with imported(tmp_path / "other") as (_, model):
        found = await model.evaluate(rows, reward="exact", reply_length=6)
        figures = "samples", "reward", "accuracy", "loss", "reply_length", "cut_off", "perplexity"
        assert [found[key] for key in figures] == [20, 0.75, 0.75, 0.25, 6, 1, None]
        found = await model.evaluate(rows, reward=["exact", "json"], reply_length=6)
        assert (found["reward"], found["accuracy"]) == (0.375, 0)
        assert found["terms"] == {"exact": 0.75, "json": 0}
        found = await model.evaluate(rows[:1], reward="pattern:.", reply_length=9)
        assert (found["cut_off"], found["reward"], found["terms"]) == (1, 0, {"pattern:.": 0})
        with pytest.raises(UsageError, match="--reply-length needs --reward"):
            await model.evaluate(rows, reply_length=6)


@pytest.mark.more
async def test_a_governor_reproduces_the_reward_of_a_release(tmp_path):
    reward = ["pattern:[a-z]"]
    rounds, callback = [], Callback()
    callback.on_rollouts = rounds.append
    async with founded(tmp_path, "a") as club:
        base = await club.founder.import_model(write_model(tmp_path / "model"), name="tiny")
        adapter = await base.adapter(2, lr=0.02)
        await club.founder.propose(release="latest", of="tiny")
        (epoch,) = await adapter.train(
            PROMPTS[:8], objective="grpo", reward=reward, reply_length=3, batch_size=4,
            validation=PROMPTS[8:], callbacks=[callback],
        )  # fmt: skip
        job = await adapter.job()
        assert rounds == job["rollouts"] != []
        assert 0 < epoch["reward"] < 1

        propose = partial(club.founder.propose, release="latest", of=adapter.name)
        comparison = (await propose(compare_only=True))["comparison"]
        await propose(compare=False)
        _, release = await club.bob.releases()
        options = release["score"]["evaluate"]
        with pytest.raises(RefusedError, match="only its author, the governors"):
            await (await club.bob.network("club@v2")).evaluate(**options)
        found = await (await club.founder.network("club@v2")).evaluate(**options)
        scores = release["score"], job["scores"][-1], comparison["candidate"]
        assert [score["reward"] for score in scores] == [pytest.approx(found["reward"])] * 3
        assert comparison["worse"] == (found["reward"] < comparison["current"]["reward"])
    lines = list(_release_text(release))
    assert f"reward {found['reward']:.4g}" in lines[0]
    flags = ["--reply-length=3", *(f"--reward={term}" for term in reward)]
    assert shlex.split(lines[-2])[-len(flags) :] == flags


@pytest.mark.more
async def test_a_score_by_earlier_rewards_is_marked(tmp_path):
    async with founded(tmp_path, "a") as club:
        base = await club.founder.import_model(write_model(tmp_path / "model"), name="tiny")
        adapter = await base.adapter(2, lr=0.02)
        with earlier_rewards(""):
            await adapter.train(PROMPTS[:4], **GRPO, validation=PROMPTS[8:])
        assert (await adapter.job())["best"]["earlier_rules"]
        await club.founder.propose(release="latest", of=adapter.name, compare=False)
        (release,) = await club.bob.releases()
    assert release["score"]["evaluate"] is None
    assert "not comparable" in next(_release_text(release))


@pytest.mark.more
async def test_a_release_after_dpo_is_compared_on_its_pairs(tmp_path):
    async with founded(tmp_path, "a") as club:
        base = await club.founder.import_model(write_model(tmp_path / "model"), name="tiny")
        adapter = await base.adapter(2, lr=0.02)
        await club.founder.propose(release="latest", of="tiny")
        await adapter.train(
            pairs(range(8)), objective="dpo", batch_size=2, validation=pairs(range(8, 11))
        )
        found = (await club.founder.propose(release="latest", of=adapter.name))["comparison"]
        (score,) = (await adapter.job())["scores"]
        assert found["candidate"]["loss"] == pytest.approx(score["loss"], abs=1e-3)
        assert (found["current"]["loss"], found["worse"]) == (
            pytest.approx(0.6931, abs=1e-3),
            False,
        )
        await (await club.bob.network("club")).export(tmp_path / "release.gguf")
