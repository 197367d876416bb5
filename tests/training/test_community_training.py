"""A community trains only by jobs, on its mix or its governors' data; members' data can be read."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from communities import amended
from job_swarm import FedSwarm, User, data, ended, submitted
from memory_wire import keypair_of
from small_network import batch

from p2pnet import AsyncNetwork
from p2pnet.base.clock import wall_ms
from p2pnet.client import datasets
from p2pnet.data.labels import NAMELESS, Names
from p2pnet.errors import ForgedError, MalformedError, P2PNetError, UsageError
from p2pnet.log.jobs import DONE, open_job, sign_job
from p2pnet.records.datasets import OpenDataset
from p2pnet.training import jobs
from p2pnet.training.data.dataset_contents import read_samples
from p2pnet.v1 import log_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

OWNER = keypair_of("owner")


@asynccontextmanager
async def club(path: Path, **terms: Any) -> AsyncIterator[FedSwarm]:
    async with FedSwarm(path, "ab") as swarm:
        swarm.found("a", **terms)
        yield swarm


async def register(
    swarm: FedSwarm, user: str, name: str, xy: Any = None, names: Names = NAMELESS
) -> OpenDataset:
    who = User(swarm, user)
    return await datasets.register(who.session, who.owner(), name, *(xy or data()), "", names)


def list_in_mix(swarm: FedSwarm, *weighted: tuple[OpenDataset, float]) -> None:
    weights = {dataset.dataset_id: weight for dataset, weight in weighted}
    swarm.adopt(amended(swarm.community, OWNER, datasets=tuple(weights), weights=weights))


async def test_members_data_is_refused_until_it_is_listed(tmp_path: Path) -> None:
    async with club(tmp_path) as swarm:
        facts, network = await register(swarm, "ann", "facts"), await submitted(swarm, hosts_min=1)
        advice = f"propose --add-data {facts.dataset_id}"
        for given, validation in (("facts", None), ("facts[0:20]", None), (data(), "facts")):
            with pytest.raises(UsageError, match=advice):
                await network.begin_job(given, validation=validation)
        with pytest.raises(UsageError, match="training mix of club is empty"):
            await network.train()
        with pytest.raises(P2PNetError, match="trained only by jobs"):
            await network.train_step(*batch(1))
        await network.train(data(), batch_size=8, validation=data())
        assert len((await network.job())["scores"]) == 1
        assert (await network.job())["state"] == DONE


async def test_the_orchestrator_refuses_a_modified_client(tmp_path: Path) -> None:
    async with club(tmp_path) as swarm:
        facts, own = await register(swarm, "ann", "facts"), await register(swarm, "owner", "own")
        network = await submitted(swarm, hosts_min=1)
        terms = {"epochs": 1, "batch_size": 8, "steps": 7}

        def signed(**more: Any) -> Any:
            begin = log_pb2.JobBegin(**terms, **more)
            return sign_job(OWNER, network.info.network_id, wall_ms(), begin=begin)

        both = [own.signed, facts.signed]
        for job in (
            signed(dataset=facts.dataset_id),
            signed(dataset=facts.dataset_id, descriptors=[facts.signed]),
            signed(
                dataset=own.dataset_id, validation=facts.dataset_id, validate_every=7,
                descriptors=both,
            ),
        ):  # fmt: skip
            with pytest.raises(UsageError, match="that a governor registered"):
                await jobs.write(User(swarm).session, network.info, job)
        forged = type(facts.signed)(payload=facts.signed.payload, public_key=OWNER.public_key)
        for descriptor in (own.signed, forged):
            job = signed(dataset=facts.dataset_id, descriptors=[descriptor])
            with pytest.raises((ForgedError, MalformedError)):
                open_job(job, network.info.network_id)
        assert await network.job() is None


@pytest.mark.parametrize("train", ["owner", "anyone"])
async def test_a_member_trains_at_most_on_accepted_data(tmp_path: Path, train: str) -> None:
    async with club(tmp_path, access={"train": train}) as swarm:
        list_in_mix(swarm, (await register(swarm, "ann", "facts"), 1.0))
        anns = AsyncNetwork(User(swarm, "ann"), (await submitted(swarm, hosts_min=1)).info)
        with pytest.raises(UsageError, match="only the governors of club can start training"):
            await anns.begin_job(data())
        assert len(await datasets.kept(User(swarm).session)) == 1
        if train == "owner":
            with pytest.raises(UsageError, match=r"only the governors|may not train"):
                await anns.begin_job()
        else:
            await anns.begin_job()
            assert (await ended(anns))["state"] == DONE


async def test_the_mix_weighs_tables_and_matches_their_names(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with club(tmp_path) as swarm:
        x, y, columns = (
            np.tile(np.arange(6, dtype=np.float32), (10, 1)),
            np.arange(10) % 2,
            "uvwxyz",
        )
        pets = await register(swarm, "ann", "pets", (x, y), Names(("cat", "dog"), (*columns,)))
        reversed_names = Names(("dog", "eel"), (*columns[::-1],))
        more = await register(swarm, "bob", "more", (x[:, ::-1], y), reversed_names)
        list_in_mix(swarm, (pets, 2.0), (more, 1.0))
        network = await submitted(swarm, hosts_min=1)
        await network.train(batch_size=10)
        assert "training on the mix of club:" in caplog.text
        assert "pets#weight=2 (" in caplog.text
        used = await datasets.existing(User(swarm).session, (await network.job())["dataset"])
        mixed = await datasets.download(User(swarm).session, *used)
        assert mixed.names.classes == ("cat", "dog", "eel")
        assert np.bincount(mixed.y).tolist() == [10, 15, 5]
        assert len(np.unique(mixed.x, axis=0)) == 1
        list_in_mix(swarm, (pets, 1.0), (await register(swarm, "cleo", "numbers"), 1.0))
        with pytest.raises(UsageError, match="other samples or labels than the rest"):
            await network.train()


async def test_tables_and_texts_are_read_by_range(tmp_path: Path) -> None:
    async with club(tmp_path) as swarm:
        session = User(swarm).session
        table = np.arange(24, dtype=np.float32).reshape(12, 2), np.arange(12) % 2
        await register(swarm, "ann", "table", table, Names(("no", "yes"), ("a", "b")))
        found = await read_samples(session, "table")
        assert (found["total"], len(found["shown"])) == (12, 10)
        (last,) = (await read_samples(session, "table[11:]"))["shown"]
        fields = [(field["name"], field["text"]) for field in last["fields"]]
        assert (last["number"], fields) == (11, [("a", "22.0"), ("b", "23.0"), ("label", "yes")])
        with pytest.raises(UsageError, match="selects none of its 12 samples"):
            await read_samples(session, "table[12:]")
        text = np.frombuffer("one\ntwö\n\nfour".encode(), np.uint8)
        await register(swarm, "ann", "text", (text[:-1], text[1:]))
        shown = (await read_samples(session, "text[1:]"))["shown"]
        assert [line["fields"][0]["text"] for line in shown] == ["twö", "", "four"]
        await register(swarm, "ann", "hidden", (text[:-1], text[:0:-1]))
        with pytest.raises(ForgedError, match="targets differ"):
            await read_samples(session, "hidden")
