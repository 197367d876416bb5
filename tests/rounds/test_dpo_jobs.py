"""DPO jobs in rounds: they learn, validate, resume, and are refused where they cannot run."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path
from typing import Any

import pytest
from community_rounds import cheat, counted, quarantined
from objective_jobs import Owner, imported, last_score, pairs
from packed_rounds import slow_down
from record_samples import written
from rounding_emulation import emulate_rounding
from virtual_time import InlineCompute

from p2pnet.errors import UsageError
from p2pnet.log import compaction
from p2pnet.training.audit import audit

pytestmark = pytest.mark.runs_on("virtual asyncio")

DPO: dict[str, Any] = {"objective": "dpo", "batch_size": 2, "validation": pairs(range(90, 93))}


@pytest.mark.more
async def test_the_reference_is_the_model_at_each_jobs_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "ComputePool", InlineCompute)
    async with imported(tmp_path) as (swarm, base):
        await emulate_rounding(swarm)
        adapter = await base.adapter(2, lr=0.02, rounds=4)
        (row,) = await adapter.train(pairs(range(16)), keep="best", **DPO)
        assert row["loss"] < 0.6
        score = await last_score(adapter)
        assert (score["loss"] < 0.4, score["accuracy"]) == (True, 1)
        found = await adapter.audit(pairs(range(16)), batch_size=2)
        assert (found.is_clear, found.host, found.why) == (True, "", "")
        (row,) = await adapter.train(pairs(range(8)), lr=0, objective="dpo", batch_size=2)
        assert row["loss"] == pytest.approx(math.log(2))


@pytest.mark.more
async def test_a_resumed_job_keeps_its_reference(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also after the log was compacted, and the node has restarted."""
    monkeypatch.setattr(compaction, "ENTRIES_MAX", 4)
    results = []
    for name in ("whole", "interrupted"):
        async with imported(tmp_path / name) as (swarm, base):
            adapter = await base.adapter(2, lr=0.02, rounds=2)
            await adapter.train(pairs(range(4)), objective="dpo", batch_size=2)
            options = {**DPO, "resume": True, "on_notice": lambda _: None}
            if name == "interrupted":
                slow_down(swarm["a"], 1.0)
                run = asyncio.create_task(adapter.train(pairs(range(32)), **options))
                await swarm.until(lambda: swarm["a"].host.compute.steps == 13)
                run.cancel()
                await asyncio.gather(run, return_exceptions=True)
                assert 2 < (await adapter.status()).committed_step < 18
            await adapter.train(pairs(range(32)), **options)
            log = await swarm.log_of(adapter.info.network_id)
            assert not log.is_complete or log.entries[0].ByteSize() > 4000
            results.append((await adapter.digest(), await last_score(adapter)))
    assert results[0] == results[1]


@pytest.mark.more
async def test_a_community_trains_on_a_mixture_and_catches_a_cheater(tmp_path: Path) -> None:
    async with imported(tmp_path, "axyz", trusted="a") as (swarm, base):
        for node in swarm.nodes.values():
            slow_down(node, 0.5)
        cheat(swarm["z"], "with-standing")
        owner, adapter = Owner(swarm), await base.adapter(2, lr=0.01, rounds=2)
        for name, numbers in (("one", range(40)), ("two", range(40, 60))):
            await owner.register_data(
                name, str(written(tmp_path / f"{name}.jsonl", *pairs(numbers)))
            )
        await adapter.train(["one", "two#weight=2"], **{**DPO, "batch_size": 4})
        assert (await last_score(adapter))["loss"] < 0.4
        assert quarantined(swarm) == ["z"]
        assert set("".join(counted(swarm))) >= {"x", "y"}


async def test_what_cannot_run_is_refused_before_a_job_begins(tmp_path: Path) -> None:
    texts, data = [{"text": "hello"}], pairs(range(4))
    async with imported(tmp_path) as (swarm, base):
        adapter, pipeline = await base.adapter(2, rounds=2), await base.adapter(2, name="pipeline")
        file = str(written(tmp_path / "texts.jsonl", *texts))
        await Owner(swarm).register_data("tokens", file, model=adapter.name)
        cases: list[tuple[Any, Any, dict[str, Any], str]] = [
            (base, data, {"objective": "dpo"}, "add --adapter r=8"),
            (pipeline, data, {"objective": "dpo"}, "dpo trains in rounds"),
            (adapter, data, {}, "no samples.*it is a preference pair: train with --objective dpo"),
            (adapter, data, {"beta": 0.2}, "--beta needs --objective dpo"),
            (adapter, data, {"objective": "dpo", "beta": 0}, "beta must be above 0"),
            (adapter, data, {"objective": "dpo", "group_size": 4}, "needs --objective grpo"),
            (adapter, data, {"objective": "kto"}, "is dpo or grpo, not 'kto'"),
            (adapter, texts, {"objective": "dpo"}, "no samples.*dpo needs chosen and rejected"),
            (adapter, f"text:{file}", {"objective": "dpo"}, "dpo needs records"),
            (adapter, "tokens", {"objective": "dpo"}, "tokenized for next-token prediction"),
        ]
        for network, given, options, message in cases:
            with pytest.raises(UsageError, match=message):
                await network.train(given, **options)
            assert await network.job() is None
