"""Governors list, compare, roll back and prune releases; superseded ones take only disk."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from charter_club import STEP
from community_club import UNUSED_S, founded, generation, hosted, loss, release
from job_swarm import data
from memory_wire import keypair_of

from p2pnet.base.clock import wall_ms
from p2pnet.client.connection import raise_refusal
from p2pnet.errors import NotFoundError, RefusedError, UsageError, WorseReleaseError
from p2pnet.log.jobs import sign_job
from p2pnet.log.new_entries import new_access, new_cancellation
from p2pnet.orchestrator.stored_networks import LOADED_MAX, SUPERSEDED_S, USED_S
from p2pnet.records.access import Access
from p2pnet.v1 import log_pb2
from p2pnet.v1 import orchestrator_pb2 as pb

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def test_worse_release_is_stopped_or_rolled_back(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        founder = club.founder
        assert await club.bob.releases() == []
        await generation(club, "good", 0.05)
        assert (await founder.propose(release="latest", of="good"))["comparison"] is None
        await generation(club, "bad", 1e-6)
        shown: list[dict[str, Any]] = []
        for compare in (True, shown.append):
            with pytest.raises(WorseReleaseError, match="bad-7 is worse than the current") as stop:
                await founder.propose(release="latest", of="bad", compare=compare)
        assert shown == [stop.value.comparison]
        assert (len(await club.bob.releases()), await founder.proposals()) == (1, [])
        row = await founder.propose(release="latest", of="bad", compare=False)

        first, second = await club.bob.releases("club")
        assert [first[key] for key in ("number", "network", "step", "current", "pruned")] == [
            1, "good", STEP, False, False
        ]  # fmt: skip
        assert first["data"]
        assert [peer["peer_id"] for peer in first["contributors"]] == club.ids("a")
        assert row["release_number"] == second["number"] == 2
        for role, listed in (("current", first), ("candidate", second)):
            assert shown[0][role]["loss"] == pytest.approx(listed["score"]["loss"])

        await asyncio.sleep(UNUSED_S)
        row = await founder.propose(release="v1")
        assert (row["release_number"], row["comparison"]["worse"]) == (1, False)
        assert await club.bob.releases() == [first | {"current": True}, second | {"current": False}]
        assert await loss(club, "club") == pytest.approx(first["score"]["loss"])
        with pytest.raises(UsageError, match="v1 is the current release"):
            await founder.propose(release="v1")
        with pytest.raises(UsageError, match="omit --of"):
            await founder.propose(release="v2", of="bad")
        await founder.propose(release="latest", of="bad-7", compare=False)  # no duplicate either
        assert await club.bob.releases() == [first, second]
        assert await club.bob.releases("club@v1") == [first]
        with pytest.raises(NotFoundError, match="neither your community nor"):
            await club.bob.releases("good")


@pytest.mark.medium
async def test_each_signer_must_insist_on_a_worse_release(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        await release(club, "good", 0.05)
        second = club.bob.owner().peer_id
        await club.founder.propose(add_governors=second, threshold=2)
        await club.bob.sign()
        proposal = await release(club, "bad", 1e-6)
        with pytest.raises(WorseReleaseError, match="add --no-compare"):
            await club.bob.sign()
        assert (await club.bob.proposals())[0]["signatures"] == proposal["signatures"]
        assert (await club.bob.sign(compare_only=True))["comparison"]["clearly_worse"]
        assert (await club.bob.sign(compare=False))["stage"] == "decided"


@pytest.mark.more
async def test_superseded_networks_take_only_disk_until_they_are_used(tmp_path: Path) -> None:
    async with founded(tmp_path, "abc") as club:
        for number in (1, 2, 3, 4):
            await release(club, f"w{number}", 0.02 * number)
        listed, needed = await club.bob.releases(), {"small", "w4", "w4-7"}
        await asyncio.sleep(UNUSED_S)
        assert await hosted(club) == needed
        first = await club.bob.network("club@v1")
        status = await first.status()
        assert (status.state, await hosted(club)) == ("stored", needed)

        await club.founder.propose(member_data_bytes=1)  # which does not concern them
        del club.swarm.sent_calls[:]
        await asyncio.sleep(60)
        about = {getattr(call.request, "network_id", "") for call in club.swarm.sent_calls}
        assert (await club.bob.network("w4")).info.network_id in about
        assert first.info.network_id not in about
        assert (await first.status()).term == status.term

        await club.kill(club.swarm.nodes[status.orchestrator].name)
        for row in listed[:3]:
            assert await loss(club, f"club@v{row['number']}") == pytest.approx(row["score"]["loss"])
        x = data()[0][:2]
        wanted = await first(x)
        term = (await first.status()).term
        for _ in range(3):  # use keeps it loaded
            await asyncio.sleep(USED_S / 2)
            await first(x)
        assert ((await first.status()).term, await hosted(club)) == (term, needed | {"w1-7"})
        await asyncio.sleep(UNUSED_S)
        assert await hosted(club) == needed
        np.testing.assert_array_equal(await first(x), wanted)
        exported = await (await club.bob.network("club@v2")).export(tmp_path / "v2.safetensors")
        assert exported.model_digest == listed[1]["digest"]

        earlier = await club.founder.network("w1")
        await earlier.train(data(), batch_size=8, resume=False)
        assert (await earlier.status()).committed_step == 2 * STEP
        assert (await club.bob.releases())[0] == listed[0]

        await club.founder.propose(access={"export": "owner"})
        with pytest.raises(RefusedError, match="only the governors of w3-7"):
            await (await club.bob.network("club@v3")).export(tmp_path / "v3.safetensors")


@pytest.mark.more
async def test_a_refused_statement_does_not_load_a_stored_network(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        for number in (1, 2):
            await release(club, f"w{number}", 0.02 * number)
        await club.founder.propose(access={"export": "owner"})
        await asyncio.sleep(UNUSED_S)
        network = await club.bob.network("w1")
        name, before = network.info.network_id, await network.status()
        bob, run = club.bob.owner(), log_pb2.JobBegin(lr=0.1)

        async def send(request: Any) -> None:
            raise_refusal(await club.bob.session.call(*club.ids("a"), request, timeout_s=60))

        for request, why in (
            (pb.CancelRequest(cancellation=new_cancellation(bob, name, "", wall_ms())), "owner"),
            (pb.AccessRequest(terms=new_access(bob, name, Access(), wall_ms())), "owner"),
            (pb.JobRequest(terms=sign_job(bob, name, wall_ms(), run=run)), "may train it"),
            (pb.JobRequest(terms=sign_job(bob, name, 1, end={"state": "stopped"})), "job"),
            (pb.JobRequest(terms=sign_job(keypair_of("x"), name, 1, run=run)), "only its signer"),
        ):
            with pytest.raises(RefusedError, match=why):
                await send(request)
        await send(pb.AccessRequest(terms=before.access))
        after = await network.status()
        assert (after.state, after.term) == ("stored", before.term)


@pytest.mark.more
async def test_numbers_outlast_pruning_and_a_move(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        founder, store = club.founder, club.swarm["a"].store
        for number in (1, 2, 3, 4, 5):
            await release(club, f"w{number}", 0.01 * number)
        listed = await founder.releases()
        await asyncio.sleep(UNUSED_S)
        for row in listed[:4]:
            await club.bob.verify_release(step=f"v{row['number']}")
        assert len(await hosted(club) - {"small", "w5", "w5-7"}) <= LOADED_MAX
        await asyncio.sleep(UNUSED_S)
        for wrong, why in ((["v1", "v5"], "current release"), (["7"], "not the number")):
            with pytest.raises(UsageError, match=why):
                await founder.prune(wrong)
        states = (await (await founder.network("club@v1")).status()).states
        weights = states["fc1"].digest.hex()
        assert store.has(weights)
        assert await founder.prune(["club@v1"]) == [{"number": 1, "name": "w1-7"}]
        await asyncio.sleep(SUPERSEDED_S)
        assert not store.has(weights)
        with pytest.raises(NotFoundError, match="club@v1 was pruned, so"):
            await club.bob.network("club@v1")
        with pytest.raises(NotFoundError, match="club@v1 was pruned, so"):
            await founder.propose(release="v1")
        assert await founder.releases() == [listed[0] | {"pruned": True}, *listed[1:]]

        moved = await club.replace(add="x", remove="a")
        assert list(moved)[:3] == ["w5-7", "w5", "small"]
        assert await hosted(club) == {"small", "w5", "w5-7"}
        await club.kill("a")
        with pytest.raises(NotFoundError, match="club@v1 was pruned"):
            await club.bob.network("club@v1")
        with pytest.raises(WorseReleaseError, match="the comparison is incomplete: neither"):
            await founder.propose(release="v2")
        await founder.propose(release="v2", compare=False)
        after = await club.bob.releases()
        for key in ("number", "network", "digest", "score", "contributors"):
            assert [row[key] for row in after[1:]] == [row[key] for row in listed[1:]]
        assert await loss(club, "club") == pytest.approx(listed[1]["score"]["loss"])
        assert await loss(club, "club@v3") == pytest.approx(listed[2]["score"]["loss"])


@pytest.mark.more
async def test_full_disk_does_not_evict_a_stored_release_after_a_restart(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        node = club.swarm["a"]
        node.collect_garbage(tmp_path / "owners")
        for number in (1, 2):
            await release(club, f"w{number}", 0.01 * number)
        await asyncio.sleep(UNUSED_S)
        states = (await (await club.bob.network("club@v1")).status()).states
        for _ in range(2):  # the second start finds no blob without a saved owner
            await club.kill("axyz")
            club.swarm.restart(node.peer_id)
            await asyncio.sleep(60)
            while (evicted := node.blobs.local.retention.least_needed(math.inf, "")) is not None:
                node.store.drop(evicted.hex())
        assert await hosted(club) == {"small", "w2", "w2-7"}
        assert node.store.has(states["fc1"].digest.hex())


@pytest.mark.more
async def test_signer_sees_the_comparison_and_rejected_releases_go(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        founder, bob = club.founder, club.bob
        await release(club, "good", 0.05)
        row = await founder.propose(add_governors=[bob.owner().peer_id], threshold=2)
        await bob.sign(row["id"])
        rejected = await release(club, "bad", 1e-6)
        assert await founder.prune() == []  # its proposal is open
        await bob.object_to(rejected["id"], "it is worse")
        await asyncio.sleep(UNUSED_S)
        assert "bad-7" not in await hosted(club)

        await generation(club, "next", 0.05)
        proposed = await founder.propose(release="latest", of="next")
        assert await founder.prune() == [{"number": None, "name": "bad-7"}]
        await asyncio.sleep(UNUSED_S)
        assert "bad-7" not in {row["name"] for row in await bob.networks()}
        signed = await bob.sign(proposed["id"])
        assert (signed["release_number"], signed["comparison"]) == (2, proposed["comparison"])
        with pytest.raises(UsageError, match="only the governor who proposed"):
            await bob.prune(["v1"])

        await founder.propose(drop=["good"])
        await bob.sign()
        await (await founder.network("good")).cancel()  # with the log that has its score
        await founder.propose(release="v1")
        with pytest.raises(UsageError, match="an open proposal rolls back"):
            await founder.prune(["v1"])
        assert (await bob.sign())["stage"] == "decided"
        assert [row["current"] for row in await bob.releases()] == [True, False]
