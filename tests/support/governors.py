"""Governors of a model, each with one machine's view of the charter. Time is passed in."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from memory_wire import keypair_of

from p2pnet.base.keys import KeyPair
from p2pnet.community.charters import charter_actions
from p2pnet.community.charters.charter_actions import Governed, Stage
from p2pnet.records.charter import Changes
from p2pnet.records.list_store import ListStore
from p2pnet.records.proposals import open_list_or_proposal, version_id
from p2pnet.records.service import Service
from p2pnet.v1.records_pb2 import SignedService

START_MS = 1_800_000_000_000
DAY_MS = 86_400_000


def key_of(*names: str) -> tuple[bytes, ...]:
    """The public keys of the named people."""
    return tuple(keypair_of(name).public_key for name in names)


def initial_charter(
    names: Sequence[str], threshold: int, now_ms: int = START_MS, **more: Any
) -> SignedService:
    """A charter's first version, with the required signatures."""
    keys = [keypair_of(name) for name in names]
    signed = charter_actions.begin("club", key_of(*names), threshold, keys[0], now_ms, **more)
    for key in keys[1:threshold]:
        signed = Governed(ListStore(), "").sign(signed, key, now_ms)
    return signed


class Person:
    """A governor, or an observer of the charter."""

    def __init__(self, name: str, charter: SignedService) -> None:
        self.key: KeyPair = keypair_of(name)
        self.lists = ListStore()
        self.charter_id = open_list_or_proposal(charter).service_id
        self.lists.add(charter)

    @property
    def sees(self) -> Governed:
        """The charter as this machine knows it."""
        return Governed(self.lists, self.charter_id)

    @property
    def holds(self) -> Service:
        """The version in force on this machine."""
        assert self.sees.newest.service is not None
        return self.sees.newest.service

    def proposes(self, now_ms: int, why: str = "", **changes: Any) -> str:
        """Returns the proposal's id."""
        signed = self.sees.propose(self.key, Changes(**changes), now_ms, why=why)
        self.lists.add(signed)
        return version_id(signed.payload)

    def signs(self, proposal: str, now_ms: int) -> None:
        """Like `p2pnet sign`."""
        self.lists.add(self.sees.sign(self.sees.find(proposal).signed, self.key, now_ms))

    def objects(self, proposal: str, why: str) -> None:
        """Like `p2pnet object`."""
        self.lists.add(charter_actions.oppose(self.sees.find(proposal).signed, self.key, why))

    def stage(self, proposal: str, now_ms: int) -> Stage:
        """The state of a proposal."""
        return self.sees.stage_of(self.sees.find(proposal), now_ms)

    def all_published(self) -> list[SignedService]:
        """Everything that this machine would publish in the DHT."""
        known = (
            version.signed for place in self.lists.services() for version in self.lists.of(place)
        )
        return list(
            {signed.SerializeToString(deterministic=True): signed for signed in known}.values()
        )

    def receives(self, versions: Sequence[SignedService]) -> None:
        """Receives these versions from the DHT."""
        for signed in versions:
            self.lists.add(signed)


def sync_all(*people: Person) -> None:
    """Gives each person everything that any of them knows."""
    versions = {
        signed.SerializeToString(): signed for person in people for signed in person.all_published()
    }
    for person in people:
        person.receives(list(versions.values()))
