"""An in-memory community whose founder trains and releases a small network."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from charter_club import User
from job_swarm import FedSwarm, data
from memory_swarm import MemorySwarm
from small_network import SMALL

from p2pnet import AsyncNetwork
from p2pnet.orchestrator.stored_networks import USED_S
from p2pnet.records.community import Community
from p2pnet.records.list_store import ListStore
from p2pnet.records.member_keys import fingerprint

UNUSED_S = USED_S + 10


class FollowedLists(ListStore):
    """All nodes adopt a decision as soon as it is published."""

    def __init__(self, swarm: MemorySwarm, community: Community) -> None:
        super().__init__()
        self._swarm, self._id = swarm, community.community_id
        self.add(community.charter.signed)

    def add(self, signed: Any, source: str = "") -> bool:
        is_new = super().add(signed, source)
        self._swarm.adopt(Community.of(self.newest(self._id).service))
        return is_new


class Club:
    """The founder has submitted `small`. Bob is the user of the volunteer z."""

    network: AsyncNetwork

    def __init__(self, swarm: MemorySwarm, trusted: str, **terms: Any) -> None:
        community = swarm.found(trusted, **terms)
        self.swarm, self.id, lists = swarm, community.community_id, FollowedLists(swarm, community)
        self.founder, self.bob = (User(swarm, name, lists) for name in ("owner", "user of z"))

    def ids(self, names: str) -> list[str]:
        return sorted(self.swarm[name].peer_id for name in names)

    async def replace(self, add: str = "", remove: str = "") -> dict[str, dict[str, Any]]:
        """Changes the trusted nodes by name. Returns the migrated networks by name."""
        row = await self.founder.propose(
            add_trusted=list(add),
            remove_trusted=list(remove),
            fingerprints=list(map(fingerprint, self.ids(add))),
        )
        return {each["name"]: each for each in row["migrated"]}

    async def kill(self, names: str) -> None:
        for peer_id in self.ids(names):
            self.swarm.kill(peer_id)
        await asyncio.sleep(30)

    async def train(self, **options: Any) -> None:
        network = await self.founder.network("small")
        await network.train(data(), batch_size=8, **options)


@asynccontextmanager
async def founded(path: Path, trusted: str, **terms: Any) -> AsyncIterator[Club]:
    async with FedSwarm(path, trusted + "xyz") as swarm:
        club = Club(swarm, trusted, **terms)
        club.network = await club.founder.submit(SMALL)
        yield club


async def generation(club: Club, name: str, lr: float) -> AsyncNetwork:
    network = await club.founder.submit(SMALL | {"name": name})
    await network.train(data(), batch_size=8, lr=lr, validation=data())
    return network


async def release(club: Club, name: str, lr: float) -> dict[str, Any]:
    await generation(club, name, lr)
    return await club.founder.propose(release="latest", of=name, compare=False)


async def hosted(club: Club) -> set[str]:
    return {row["name"] for row in await club.bob.networks() if row["hosts"]}


async def loss(club: Club, name: str) -> float:
    return float((await (await club.bob.network(name)).evaluate(data()))["loss"])
