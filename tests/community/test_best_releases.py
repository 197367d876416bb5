"""Governors release a job's best weights, and are warned of any that are worse."""

from __future__ import annotations

from pathlib import Path

import pytest
from community_club import Club, founded
from job_swarm import FedSwarm, data
from objective_jobs import write_model
from validated_jobs import script_validation

from p2pnet.cli.community.releases import _comparison_text
from p2pnet.community.releases.releases import best_step
from p2pnet.errors import UsageError, WorseReleaseError

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


async def test_a_validated_job_keeps_its_best_commit_for_a_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script_validation(monkeypatch, {})
    async with founded(tmp_path, "a") as club:
        with pytest.raises(UsageError, match="no trained weights"):
            await club.founder.propose(release="best", of="small")
        await club.network.train(data(), epochs=4, batch_size=10, validation=data())
        comparison = (await club.founder.propose(release="latest", of="small"))["comparison"]
        assert comparison["worse_than"] == ["best"]
        assert list(_comparison_text(comparison)) == [
            "warning: small scored better at step 5 than small-20 does, with a validation loss of "
            "5.0000: `--release best` proposes that step"
        ]
        row = await club.founder.propose(release="best", compare_only=True)
        assert row["step"] == 5
        assert row["comparison"]["best"] is None


async def test_the_best_step_is_chosen_across_jobs_with_the_same_validation_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    script_validation(monkeypatch, {})
    async with founded(tmp_path, "a") as club:
        other = tuple(side[:20] for side in data())
        for validation, step, remark in (
            (data(), 5, ""),
            (data(), 15, "scored best at step 5"),  # the start of this run is kept
            (other, 35, ""),
            (None, 60, "its latest weights count as the best"),
        ):
            await club.network.train(
                data(), epochs=3, batch_size=10, validation=validation, schedule="cosine"
            )
            caplog.clear()
            assert await best_step(club.founder.session, club.network.info) == step
            assert remark in caplog.text if remark else not caplog.text


async def test_the_first_release_is_compared_with_its_base_model(
    tmp_path: Path,
) -> None:
    held_out = [{"prompt": "?", "completion": f"XYZW#%&+={number}"} for number in range(8)]
    async with FedSwarm(tmp_path / "swarm", "az") as swarm:
        founder = Club(swarm, "a").founder
        base = await founder.import_model(write_model(tmp_path / "model"), name="tiny")
        adapter = await base.adapter(2, lr=0.2)
        rows = [{"prompt": "?", "completion": "aaaa"}] * 8
        await adapter.train(rows, batch_size=2, validation=held_out, schedule="constant")
        with pytest.raises(WorseReleaseError, match="is worse than its base model tiny") as stop:
            await founder.propose(release="best", of=adapter.name)
        comparison = stop.value.comparison
        assert comparison["base"]["loss"] == pytest.approx((await base.evaluate(held_out))["loss"])
        assert comparison["worse_than"] == ["base"]
