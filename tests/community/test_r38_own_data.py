"""R38: a group's own data gives one job, however it is started, with only the newest replies.

A seed draws a FAQ's size, lengths and script, a chat template, and a system prompt. Some replies
are corrected twice, and the FAQ is then registered again with one more row. Short form: up to 700
rows, and two seeds in CI. The real job is `python -m benchmarks.corrections --faq 600`.
"""

from __future__ import annotations

import asyncio
import json
import random
import re
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, patch

import pytest
from click.testing import CliRunner
from community_club import Club
from job_swarm import FedSwarm
from record_samples import assistant, user, written
from scale import SCALE
from scripted_model import published
from template_shapes import SHAPES, SYSTEM, files_with

from p2pnet import AsyncClient, AsyncNetwork
from p2pnet.cli import training
from p2pnet.cli.options import CommonOptions
from p2pnet.client import datasets
from p2pnet.dashboard.governing.actions import Train
from p2pnet.data.token_samples import samples_of
from p2pnet.log.jobs import begun
from p2pnet.training.adapter_plan import plan_adapter
from p2pnet.training.data.training_data import TrainingData
from p2pnet.training.fine_tuning import FineTuning
from p2pnet.training.quality import own_conversations, rehearsal_data
from p2pnet.training.quality.chat_format import ChatFormat

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

QUESTIONS = "Where is room {}?", "Где комната {}?", "{}号房在哪？", "أين الغرفة {}؟"
SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(2, len(SHAPES)))]


async def type_command(client: AsyncClient, words: list[str]) -> None:
    """Makes the call of `p2pnet train`, whose blocking client cannot run in virtual time."""
    blocking = MagicMock()
    blocking.__enter__.return_value = blocking
    blocking.training_mix.return_value = await client.training_mix()
    with (
        patch.object(CommonOptions, "connect", return_value=blocking),
        patch.object(training, "_print_detached"),
    ):
        assert CliRunner().invoke(training.train, words[1:]).exit_code == 0
    network = await client.network(*blocking.network.call_args.args)
    call = blocking.network.return_value.fine_tune.call_args
    await network.fine_tune(*call.args, **call.kwargs)


async def stopped_job(client: AsyncClient, name: str) -> tuple[Any, ...]:
    """A job's terms, with digests in place of its datasets' ids, and its adapter's settings."""
    network = await client.network(name)
    await network.stop_job()
    terms = begun((await network.status()).job.begin)
    stored = (terms.dataset, terms.rehearsal.dataset)
    shards = [list((await datasets.find(client.session, each)).about.shards) for each in stored]
    terms.dataset = terms.rehearsal.dataset = ""
    terms.ClearField("descriptors")
    return terms, shards, json.loads((await network.graph()).to_json()) | {"name": ""}


async def trained_replies(client: AsyncClient, network: AsyncNetwork) -> set[str]:
    stored = await datasets.existing(client.session, (await network.job())["dataset"])
    x, y, _ = await datasets.download(client.session, *stored)
    chat = ChatFormat.of(await network.tokenizer())
    replies = {tuple(tokens[mask].tolist()) for tokens, mask in samples_of(x, y)}
    return {re.search(r"\d+ v\d", chat.spelled(reply))[0] for reply in replies}


@pytest.mark.parametrize("seed", SEEDS)
async def test_r38(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(rehearsal_data, "OWN_CONVERSATIONS_MAX", 2)
    monkeypatch.setattr(own_conversations, "OWN_REPLY_TOKENS", 3)
    rng, shape = random.Random(seed), list(SHAPES.values())[-seed]
    size = round((20_000 if SCALE.as_written else 700) ** rng.random())
    question, start, padding = rng.choice(QUESTIONS), rng.choice([[], [SYSTEM]]), rng.randrange(60)
    reasoning = {"reasoning_content": "Hmm."} if any(shape.reasoning) and seed % 2 else {}
    published(tmp_path / "model", layers=1, vocab_size=320)
    for name, text in files_with(shape).items():
        (tmp_path / "model" / name).write_text(text)

    def row(number: int, version: int) -> dict[str, Any]:
        reply = assistant(f"{number} v{version}" + " up" * (number * padding % 61)) | reasoning
        return {"messages": [*start, user(question.format(number)), reply]}

    async with FedSwarm(tmp_path / "swarm", "az") as swarm:
        ann = Club(swarm, "a").founder
        base = await ann.import_model(tmp_path / "model", name="tiny")

        async def add(name: str, numbers: Any, version: int, **more: Any) -> None:
            await asyncio.sleep(1)  # in virtual time, so that the datasets differ in their dates
            file = written(tmp_path / f"{version}.jsonl", *(row(n, version) for n in numbers))
            await ann.register_data(name, str(file))
            await ann.propose(add_data=[name], **more)

        async def planned() -> dict[str, Any]:
            data = TrainingData(await ann.training_mix())
            return (await plan_adapter(ann.session, "tiny", FineTuning.parse("r=8"), data=data))[
                "job"
            ]

        corrected = rng.sample(range(size), min(size, 5))
        await add("faq", range(size), 0)
        await add("fixes", corrected, 1)
        await add("again", corrected[:2], 2)
        before = await planned()
        await add("grown", range(size + 1), 0, remove_data=["faq"])
        plan = await planned()
        assert plan["steps"] >= 0.9 * before["steps"]

        tuned = await base.fine_tune(name="python", detach=True)
        job = terms, *_ = await stopped_job(ann, "python")
        await Train(model="tiny", name="page").run(ann)
        assert await stopped_job(ann, "page") == job
        await type_command(ann, Train(model="tiny", name="typed").command())
        assert await stopped_job(ann, "typed") == job
        for key in ("steps", "epochs", "batch_size"):
            assert plan[key] == getattr(terms, key)
        assert plan["rehearsal"] == terms.rehearsal.per_step == 4

        newest = {f"{n} v{(n in corrected) + (n in corrected[:2])}" for n in range(size + 1)}
        assert await trained_replies(ann, tuned) == newest
