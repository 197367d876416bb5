"""A job's model digest is computed at most once, from the orchestrator's own disk."""

from pathlib import Path
from unittest import mock

import pytest
from job_swarm import FedSwarm, User, data, ended, submitted
from objective_jobs import imported
from round_jobs import ROUND, STEPS, start_job

from p2pnet.client import release_checks
from p2pnet.storage.blob_store import BlobStore
from p2pnet.training.commits import logged_digest

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.mark.medium
async def test_logged_digest_is_only_that_of_the_last_commit(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "a") as swarm:
        network, session = await start_job(swarm, keep="last:2"), User(swarm).session
        await ended(network)
        assert await logged_digest(session, network.info) == await network.digest()
        await network.revert((STEPS - 1) // ROUND * ROUND)
        assert await logged_digest(session, network.info) == ""


async def test_logged_digest_is_not_used_without_rounds(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm)
        await network.begin_job(data())
        assert (await ended(network))["model_digest"]
        assert await logged_digest(User(swarm).session, network.info) == ""


@pytest.mark.medium
async def test_an_adapters_job_does_not_hash_its_base(tmp_path: Path) -> None:
    rows = [{"text": f"{number} is a number"} for number in range(4)]
    with mock.patch.object(release_checks, "hash_states", side_effect=AssertionError):
        async with imported(tmp_path, trusted="a") as (_, base):
            tuned = await base.fine_tune(rows, adapter="r=2", epochs=1, batch_size=2)
            job = await ended(tuned)
    assert (job["state"], job["model_digest"]) == ("done", None)


@pytest.mark.parametrize("large_bytes", [0, release_checks.LARGE_BYTES])
async def test_only_missing_and_damaged_states_are_downloaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, large_bytes: int
) -> None:
    monkeypatch.setattr(release_checks, "LARGE_BYTES", large_bytes)
    async with FedSwarm(tmp_path, "a") as swarm:
        network, session = await submitted(swarm), User(swarm).session
        expected, states = await network.digest(), await session.snapshot(network.info)
        store = BlobStore(tmp_path / "own", 1 << 20)
        for ref in states.values():
            store.put(await session.fetch(ref, ""))

        async def downloads() -> int:
            with mock.patch.object(session, "download", wraps=session.download) as download:
                assert (
                    await release_checks.digest_of(session, network.info, states, store) == expected
                )
            return download.call_count

        assert await downloads() == 0
        largest = max(states.values(), key=lambda ref: ref.size_bytes)
        (store.path / largest.digest.hex()).write_bytes(b"damaged")
        assert await downloads() == 1
        assert not store.has(largest.digest.hex())
        assert await downloads() == 1
