"""Governors review a member's data, and change the community's training mix by proposals."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from charter_club import founded
from communities import amended, new_community
from data_contributions import community
from job_swarm import FedSwarm, data
from small_network import SMALL

from p2pnet.cli.data import _sample_lines
from p2pnet.community.charters.charter_text import proposal_text
from p2pnet.errors import MalformedError, NotFoundError, UsageError
from p2pnet.log.governed import governed
from p2pnet.records.charter import COMMUNITY_DATASETS_MAX

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def test_proposals_change_the_mix_and_reach_the_networks(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        network = await club.ann.submit(SMALL)
        facts = (await club.eve.register_data("facts", data()))["dataset_id"]
        text = "\n".join(proposal_text(await club.propose(add_data="facts")))
        assert "facts: 50 samples, " in text
        assert f"contributed by …{club.eve.owner().peer_id[-8:]}" in text
        assert f"p2pnet data read {facts}" in text
        await network.train(batch_size=8)
        assert (await network.job())["dataset"] == facts

        np.savez(tmp_path / "own.npz", x=data()[0][:20], y=data()[1][:20])
        await club.propose(add_data=["facts#weight=0.5", str(tmp_path / "own.npz")])
        own = (await club.eve.dataset("own"))["dataset_id"]
        assert club.swarm.community.mix == {facts: 0.5, own: 1.0}
        assert await network.begin_job(batch_size=5) == (25 + 20) // 5
        await network.stop_job()

        await club.propose(remove_data=["facts"], member_data_bytes=1000)
        assert await club.ann.training_mix() == [f"mem://{own}"]
        with pytest.raises(UsageError, match="may store 1000 B"):
            await club.eve.register_data("more", data())
        # However many decisions there are, a log needs only the first and the last.
        assert len(governed((await network.status()).access).lists) == 2


async def test_bad_proposals_are_refused(tmp_path: Path) -> None:
    async with community(tmp_path / "one") as club:
        await club.eve.register_data("facts", data())
        for changes, why in (
            ({"add_data": "facts[0:5]"}, "whole datasets"),
            ({"add_data": "facts#weight=0"}, "above 0"),
            ({"add_data": "facts:2"}, "a weight is written as"),
            ({"remove_data": "facts"}, "not in the training mix"),
            ({"train_on": "facts"}, "--add-data"),
            ({"member_data_bytes": -1}, "from 0 to 16"),
        ):
            with pytest.raises((UsageError, NotFoundError), match=why):
                await club.propose(**changes)
    async with founded(tmp_path / "two") as plain:
        with pytest.raises(UsageError, match="use --train-on"):
            await plain.ann.propose(add_data="facts")
        with pytest.raises(UsageError, match="only a community has a training mix"):
            await plain.network.train()


async def test_conversations_are_read_in_full_and_printed_safely(tmp_path: Path) -> None:
    def chat(question: str, **more: Any) -> list[dict[str, Any]]:
        return [
            {"role": "user", "content": question},
            {"role": "assistant", "content": "a", **more},
        ]

    async with community(tmp_path) as club:
        rows = [
            chat("q"),
            chat("\x1b[2Jone\nassistant: two\u202e", reasoning_content="r"),
            chat("q"),
        ]
        await club.eve.register_data("chats", [*rows, {"text": "plain"}])
        lines = list(_sample_lines(await club.ann.read_data("chats[1:2]")))
        assert lines[:-2] == [
            r"    1 user: | \x1b[2Jone",
            r"            | assistant: two\u202e",
            "      assistant: | a",
            "      assistant reasoning_content: | r",
        ]
        assert lines[-2].startswith("1 of 4 records; next: p2pnet data read")
        assert lines[-1].endswith(f"--add-data {(await club.ann.dataset('chats'))['dataset_id']}")
        (last,) = (await club.ann.read_data("chats[3:]"))["shown"]
        assert last["fields"] == [{"name": "text", "text": "plain"}]
        await club.propose(add_data="chats#weight=2")
        with pytest.raises(UsageError, match="chats has conversations or texts, but small is not"):
            await (await club.ann.submit(SMALL)).train()


async def test_a_full_mix_fits_in_a_charter(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "abcdefghi") as swarm:
        empty = new_community(list(swarm.nodes))
    weights = {f"{number:032x}": 0.1 for number in range(COMMUNITY_DATASETS_MAX)}
    governors = tuple(bytes([number]) * 32 for number in range(15))
    full = amended(empty, datasets=tuple(weights), weights=weights, add=governors)
    assert full.mix == weights
    with pytest.raises(MalformedError, match="up to 160 datasets"):
        amended(empty, datasets=(*weights, "f" * 32))
    with pytest.raises(MalformedError, match="weight"):
        amended(empty, datasets=("f" * 32,), weights={"f" * 32: float("nan")})


async def test_a_removal_warns_only_of_a_job_that_runs(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with community(tmp_path) as club:
        network = await club.ann.submit(SMALL)
        await club.ann.register_data("facts", data())
        for is_running in (False, True):
            await club.propose(add_data="facts")
            if is_running:
                await network.begin_job(batch_size=5, epochs=10_000)
            await club.propose(remove_data="facts")
            assert ("`p2pnet stop small` ends it" in caplog.text) == is_running
        await network.stop_job()
