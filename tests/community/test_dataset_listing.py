"""`data list` shows people's data, with their names, and tells new data from removed data."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest
from data_contributions import Members, community, contribute, example
from job_swarm import data

from p2pnet.client import datasets, machine_names
from p2pnet.dashboard.community_poller import waiting_datasets
from p2pnet.data.dataset_json import author_text
from p2pnet.records.member_keys import sign_node
from p2pnet.v1.gossip_pb2 import Capabilities, MemberRecord

pytestmark = pytest.mark.runs_on("virtual asyncio")
A, B = (example(question, "yes") for question in "ab")


async def states(club: Members) -> dict[str, str | None]:
    return {row["dataset_id"]: row["state"] for row in await club.ann.datasets()}


async def test_removed_data_never_looks_new(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        eves, bobs = await contribute(club.eve, A, B), await contribute(club.bob, A)
        own = (await club.ann.register_data("validation", [B]))["dataset_id"]
        assert await states(club) == {eves: "new", bobs: "new", own: None}
        await club.propose(add_data=[f"{eves}#without=1", bobs])
        (part,) = club.swarm.community.mix.keys() - {bobs}
        assert await states(club) == {
            eves: "excerpt_in_mix", part: "in_mix", bobs: "in_mix", own: None,
        }  # fmt: skip
        await club.propose(remove_data=[part, bobs])
        await club.ann.drop_data(part)
        assert await states(club) == {eves: "removed", bobs: "removed", own: None}
        assert (await club.bob.dataset(bobs))["state"] == "removed"
        assert await waiting_datasets(club.ann.session) == []

        async def offered() -> dict[str, bool]:
            rows = await waiting_datasets(club.ann.session, or_removed=True)
            return {row["id"]: row["is_removed"] for row in rows}

        assert await offered() == {eves: True, bobs: True}
        newer = await contribute(club.bob, B)
        assert await offered() == {newer: False, eves: True}
        await club.propose(add_data=[newer, eves])
        assert await offered() == {}


async def test_internal_datasets_are_listed_on_request_and_hide_nothing(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        await club.propose(add_data=f"{await contribute(club.eve, A, B)}#without=1")
        for user in (club.ann, club.eve):
            await datasets.register(user.session, user.owner(), "", *data(), "a job")
        shown, every = await club.ann.datasets(), await club.ann.datasets(internal=True)
        assert [row["author"] for row in shown] == [club.eve.owner().peer_id] * 3
        assert [row["name"][:8] for row in every if row not in shown] == ["", "left-out"]


async def test_an_author_has_a_name_also_when_the_machine_is_off(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        node = (await club.eve.session.info()).peer_id
        offer = Capabilities(name="eve", user=sign_node(club.eve.owner(), node))
        records = [MemberRecord(peer_id=node, capabilities=offer)]
        with mock.patch.object(machine_names, "_member_records", return_value=records):
            await club.propose(add_data=f"{await contribute(club.eve, A, B)}#without=1")
            records[0].capabilities.name = "laptop"
            shown = [author_text(row) for row in await club.ann.datasets()]
            assert shown == [f"laptop (…{node[-8:]})"] * 2
        assert [row["author_name"] for row in await club.ann.datasets()] == ["eve"] * 2


@pytest.mark.parametrize("name", ["x" * 500, "two\nlines"])
async def test_an_invalid_name_is_ignored(tmp_path: Path, name: str) -> None:
    async with community(tmp_path) as club:
        with mock.patch.object(datasets, "name_in_community", return_value=name):
            assert (await club.eve.register_data("faq", [A]))["author_name"] is None
