"""Two governors and a stranger, with real clients on an open in-memory swarm."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from governors import Person
from job_swarm import FedSwarm, data
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import SMALL

from p2pnet import AsyncClient, AsyncNetwork
from p2pnet.base.keys import KeyPair
from p2pnet.client.session import Session
from p2pnet.community.charters import charters
from p2pnet.records.charter import Changes
from p2pnet.records.keyspace import service_key
from p2pnet.records.list_store import ListStore
from p2pnet.v1 import common_pb2, control_pb2, records_pb2
from p2pnet.v1.records_pb2 import Release

STEP = 7  # after an epoch of `data` in batches of 8


class Node:
    """A fake node that answers from one person's lists."""

    dht_records = Session.dht_records

    def __init__(self, person: Person) -> None:
        self.lists = person.lists

    async def ask_node(self, request: control_pb2.GetRecordsRequest) -> control_pb2.GetRecordsReply:
        """See `Session`."""
        bodies = [
            known.signed.SerializeToString(deterministic=True)
            for place in self.lists.services()
            if service_key(place) in request.keys
            for known in self.lists.of(place)
        ]
        records = [records_pb2.Record(body=body).SerializeToString() for body in bodies]
        held = [
            records_pb2.HeldRecord(record=common_pb2.Signed(payload=payload)) for payload in records
        ]
        return control_pb2.GetRecordsReply(records=held)


class SessionWithLists(MemorySession):
    """A session whose node stores charters' lists, shared among all users."""

    def __init__(self, swarm: MemorySwarm, name: str, lists: ListStore) -> None:
        super().__init__(swarm, name)
        self.lists = lists

    async def ask_node(self, request: Any, timeout_s: float = 0.0) -> Any:
        if isinstance(request, control_pb2.ServiceRequest):
            self.lists.add(request.publish)
            return control_pb2.ServiceReply(json="{}")
        reply = await super().ask_node(request)
        if isinstance(request, control_pb2.GetRecordsRequest):
            reply.records.extend((await Node(self).ask_node(request)).records)  # type: ignore[arg-type]
        return reply


class User(AsyncClient):
    """The real client, on an in-memory swarm."""

    def __init__(self, swarm: MemorySwarm, name: str, lists: ListStore) -> None:
        self.data_dir = swarm.directory / "users" / name
        super().__init__(data_dir=self.data_dir)
        self._session, self._key = SessionWithLists(swarm, name, lists), keypair_of(name)

    def owner(self) -> KeyPair:
        return self._key


class Club:
    """Ann and Bob must both sign; Eve is a stranger. Ann has submitted `small`."""

    charter: str
    network: AsyncNetwork

    def __init__(self, swarm: MemorySwarm) -> None:
        self.swarm, lists = swarm, ListStore()
        self.ann, self.bob, self.eve = (User(swarm, name, lists) for name in ("ann", "bob", "eve"))

    async def decide(self, **changes: Any) -> dict[str, Any]:
        return await self.bob.sign((await self.ann.propose(**changes))["id"])

    async def train(self) -> None:
        await self.network.train(data(), batch_size=8)

    async def propose_unchecked(self, release: Release) -> str:
        """Proposes a release without verifying it, as a modified client could. Returns the id."""
        ann, changes = self.ann, Changes(release=release)
        return str((await charters.propose(ann.session, ann.owner(), self.charter, changes))["id"])


@asynccontextmanager
async def founded(
    tmp_path: Path, spec: dict[str, Any] = SMALL, threshold: int = 2, **options: Any
) -> AsyncIterator[Club]:
    async with FedSwarm(tmp_path, "abc") as swarm:
        club = Club(swarm)
        governors = [user.owner().peer_id for user in (club.ann, club.bob)]
        shared = {"train": "anyone"}  # so that tests can restrict it
        first = await club.ann.new_charter("club", governors, threshold, access=shared)
        club.charter = first["charter"]
        await club.bob.choose_charter(club.charter)
        if first["missing"]:
            await club.bob.sign(first["id"])
        club.network = await club.ann.submit(spec, charter=club.charter, **options)
        yield club
