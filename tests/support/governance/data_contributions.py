"""A governor, and a member who contributes examples."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from charter_club import Club, User
from communities import new_community
from job_swarm import FedSwarm
from memory_swarm import Node

from p2pnet import AsyncClient
from p2pnet.base.clock import wall_ms
from p2pnet.language.feedback import contributing
from p2pnet.language.feedback.saved_examples import example_id, new_example
from p2pnet.records.community import Community
from p2pnet.storage.own_withdrawals import OwnWithdrawals
from p2pnet.storage.withdrawal_sender import WithdrawalSender


class Members(Club):
    """Ann is the only governor, and Eve is a member."""

    async def propose(self, **changes: Any) -> dict[str, Any]:
        row = await self.ann.propose(self.charter, **changes)
        self.swarm.adopt(Community.of(self.ann.session.lists.newest(self.charter).service))
        return row


@asynccontextmanager
async def community(path: Path) -> AsyncIterator[Members]:
    async with FedSwarm(path, "ab") as swarm:
        club = Members(swarm)
        swarm.adopt(new_community([swarm["a"].peer_id], club.ann.owner(), now_ms=wall_ms()))
        club.charter = swarm.community.community_id
        club.ann.session.lists.add(swarm.community.charter.signed)
        yield club


async def trained(club: Members) -> list[str]:
    """The questions of each dataset of the next job, as a member reads them, with its weight."""
    found = []
    for ref in await club.ann.training_mix():
        name, _, weight = ref.partition("#weight=")
        read = await club.bob.read_data(name)
        assert not read["pending"]
        found.append("".join(each["fields"][0]["text"] for each in read["shown"]) + weight)
    return sorted(found)


def disks_with_secret(path: Path) -> set[str]:
    """The folders in `path` in which a file has the word "hospital"."""
    files = (each for each in path.rglob("*") if each.is_file())
    return {each.relative_to(path).parts[0] for each in files if b"hospital" in each.read_bytes()}


async def follow_withdrawals(node: Node, user: User) -> None:
    """Makes a node send this user's withdrawals, as a real one in the user's data dir does."""

    async def start() -> None:
        WithdrawalSender(node, OwnWithdrawals(user.data_dir)).start()

    await node.run(start())


def example(question: str, *replies: str) -> dict[str, Any]:
    return new_example([{"role": "user", "content": question}], *replies)


async def contribute(user: AsyncClient, *examples: dict[str, Any]) -> str:
    await asyncio.sleep(1)  # in virtual time, so that versions differ in their dates
    by_id = {example_id(each): each for each in examples}
    return str((await contributing.contribute(user.session, user.owner(), by_id))["dataset_id"])
