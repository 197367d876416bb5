"""Rounds of planned length, and every sample once despite restarts."""

from __future__ import annotations

from pathlib import Path

import pytest
from job_swarm import FedSwarm, ended
from packed_rounds import BATCH, Rounds, committed, data, packed, positions_in, slow_down

from p2pnet.client.log_reading import history_of
from p2pnet.errors import MalformedError
from p2pnet.log.entries import UNTRAINED_MAX, _check_commit
from p2pnet.log.jobs import DONE
from p2pnet.training import jobs
from p2pnet.v1 import log_pb2

__all__ = ["committed"]
pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


@pytest.mark.parametrize("how", ["takeover", "resumed"])
async def test_samples_that_a_peer_left_are_trained_after_a_restart(
    tmp_path: Path, committed: Rounds, how: str
) -> None:
    async with FedSwarm(tmp_path, "abcde") as swarm:
        for node in swarm.nodes.values():
            slow_down(node, 3.0)
        network = await packed(swarm)
        await network.begin_job(data(120), batch_size=BATCH)
        await swarm.until(lambda: swarm["b"].host.compute.steps == 1)
        swarm.kill(sorted(swarm[name].peer_id for name in "bcde")[0])  # its samples leave a gap
        await swarm.until(lambda: any(each["step"] for each in swarm.emitted("committed")))
        commit = (await history_of(network._client.session, network.info)).commit
        assert commit is not None
        assert len(commit.untrained) == 4
        if how == "takeover":
            swarm.kill(swarm["a"].peer_id)
        else:
            await network.stop_job()
            terms = jobs.terms_of(batch_size=BATCH)
            terms.dataset = (await network.job())["dataset"]
            terms.done = (await network.status()).committed_step
            client = network._client
            await jobs.begin(client.session, network.info, client.owner(), terms, 120)
        assert (await ended(network))["state"] == DONE
        assert positions_in(committed) == list(range(120))


async def test_train_says_what_would_make_it_faster(tmp_path: Path, committed: Rounds) -> None:
    notices: list[str] = []
    async with FedSwarm(tmp_path, "ab") as swarm:
        for node in swarm.nodes.values():
            slow_down(node, 2.0)
        network = await packed(swarm, rounds={"steps": "auto"}, cut_every=30)
        await network.train(data(200), batch_size=BATCH, on_notice=notices.append)
    said = [notice for notice in notices if not notice.startswith("waiting")]
    assert said == ["more machines would make it faster"]
    assert positions_in(committed) == list(range(200))


@pytest.mark.parametrize("bounds", [[3], [5, 3], range(2 * UNTRAINED_MAX + 2)])
def test_commit_with_invalid_ranges_is_refused(bounds: list[int]) -> None:
    commit = log_pb2.Commit(term=1, states={"a": {"digest": bytes(32)}})
    _check_commit(commit)
    commit.untrained.extend(bounds)
    with pytest.raises(MalformedError, match="untrained samples"):
        _check_commit(commit)
