"""Signed lists outlive the DHT records that carry them, across outages and restarts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from full_shutdown import DAY_S, NODES, START_MS, FullShutdown

from p2pnet.base.keys import KeyPair
from p2pnet.community.policies.service_policy import publish_list
from p2pnet.dht import snapshot
from p2pnet.node import list_store_shell
from p2pnet.node.closed_swarm import Revocations
from p2pnet.node.list_store_shell import NodeDht
from p2pnet.records import credentials, service
from p2pnet.records.keyspace import service_key
from p2pnet.records.list_store import OTHERS_MAX, REVOCATIONS_MAX, ListStore
from p2pnet.records.record import SERVICE, make_record
from p2pnet.records.validators import open_record
from p2pnet.v1 import records_pb2

virtual = pytest.mark.runs_on("virtual trio")

AUTHORITY = KeyPair.from_seed(bytes([99]) * 32)
ID = credentials.revocations_id(AUTHORITY.peer_id)
KEY = service_key(ID)
A, B, C = (KeyPair.from_seed(bytes([n]) * 32) for n in (201, 202, 203))


def revocation(version: int, *hosts: KeyPair, by: KeyPair = AUTHORITY) -> records_pb2.SignedService:
    """A list of revoked hosts."""
    payload = service.make_payload(
        service.REVOKED, 1, [by.public_key], version=version, owners=[h.public_key for h in hosts]
    )
    return records_pb2.SignedService(payload=payload, signatures=[service.sign(payload, by)])


def ids(*hosts: KeyPair) -> frozenset[str]:
    """Their peer ids."""
    return frozenset(host.peer_id for host in hosts)


async def revoked(dht: NodeDht) -> frozenset[str]:
    """The peers that an orchestrator on this node considers revoked."""
    return credentials.revoked(AUTHORITY.peer_id, await dht.get(KEY))


@pytest.fixture
def files_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs file I/O inline, because the virtual clock does not wait for threads."""

    async def run_sync(sync_fn: Callable[..., Any], *args: Any) -> Any:
        return sync_fn(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)
    monkeypatch.setattr(list_store_shell, "PUBLISHED_TTL_S", 600)  # instead of a day
    monkeypatch.setattr(list_store_shell, "KEPT_TTL_S", 300)
    monkeypatch.setattr(list_store_shell, "CHECK_S", 60)


@virtual
@pytest.mark.usefixtures("files_at_once")
async def test_a_revocation_survives_record_expiry_and_outages(tmp_path: Path) -> None:
    night = FullShutdown(tmp_path)
    async with night.on(0, 1, 2) as dhts:
        await publish_list(dhts[0], revocation(1, A))
        await trio.sleep(1000)  # without any lookups
        assert await revoked(dhts[2]) == ids(A)
    async with night.on(1, 2, 3) as dhts:  # node 0 stays off, and node 3 is new
        assert await revoked(dhts[0]) == ids(A), "at once"
        await trio.sleep(200)
        assert await revoked(dhts[2]) == ids(A)
    async with night.on(3) as (alone,):
        assert await revoked(alone) == ids(A)


@virtual
@pytest.mark.usefixtures("files_at_once")
async def test_starting_a_new_list_does_not_undo_earlier_revocations(tmp_path: Path) -> None:
    night = FullShutdown(tmp_path)
    async with night.on(0, 1) as dhts:
        await publish_list(dhts[0], revocation(5, A, B))
        await trio.sleep(200)
    async with night.on(2) as (other,):  # none of its peers has seen the list
        await publish_list(other, revocation(1, C))
    async with night.on(0, 1, 2, 3) as dhts:
        await trio.sleep(300)
        for dht in dhts:
            assert await revoked(dht) == ids(A, B, C)
            member = Revocations(dht, [AUTHORITY.peer_id])
            assert member.revoked(AUTHORITY.peer_id) == ids(A, B, C)
    async with night.on(3) as (alone,):
        assert await revoked(alone) == ids(A, B, C)


def test_a_list_is_recovered_from_a_long_expired_record() -> None:
    body = revocation(1, A).SerializeToString(deterministic=True)
    signed = make_record(
        NODES[0], KEY, SERVICE, term=1, sequence=1, ttl_s=86400, issued_at_ms=START_MS, body=body
    )
    held = snapshot.StoreSnapshot([(open_record(signed, KEY, START_MS), "house")])
    data = snapshot.serialise(held, START_MS)
    for days in (0.5, 1.05, 400):
        (part,) = snapshot.parse(
            data, lambda days=days: START_MS + round(days * DAY_S * 1000), open_record
        )  # type: ignore[misc]
        lists = ListStore()
        lists.add_found([record for record, _ in part.records])
        for found, source in part.stale:
            lists.add_stale(found, source)
        assert lists.owners(ID) == ids(A), days


@pytest.mark.parametrize(
    ("given", "kept"),
    [
        ([revocation(1, A), revocation(2, A, B)], [2]),
        ([revocation(2, A, B), revocation(1, A)], [2]),
        ([revocation(3, A), revocation(1, B), revocation(2, C)], [3, 2, 1]),
        ([revocation(1, A), revocation(1, B)], [1, 1]),
        ([revocation(1, A), revocation(1, B), revocation(2, A, B)], [2]),
    ],
    ids=["newer", "older", "lost-twice", "twins", "merged-again"],
)
def test_which_lists_of_an_authority_count(
    given: Sequence[records_pb2.SignedService], kept: list[int]
) -> None:
    lists = ListStore()
    for each in given:
        lists.add(each)
    assert [known.version for known in lists.of(ID)] == kept
    named = {owner for each in given for owner in service.open_service(each).owners}
    assert len(lists.owners(ID)) == len(named)


def test_only_a_services_newest_list_counts() -> None:
    def club(version: int, network: str) -> records_pb2.SignedService:
        payload = service.make_payload(
            "club", 1, [AUTHORITY.public_key], version=version, networks=[network * 32]
        )
        signature = service.sign(payload, AUTHORITY)
        return records_pb2.SignedService(payload=payload, signatures=[signature])

    lists = ListStore()
    assert [lists.add(club(2, "a")), lists.add(club(1, "b")), lists.add(club(2, "c"))] == [
        True, False, False,
    ]  # fmt: skip
    (only,) = (lists.of(service_id) for service_id in lists.services())
    assert [known.networks for known in only] == [("a" * 32,)]


@pytest.mark.medium
def test_unsolicited_lists_evict_only_other_unsolicited_lists() -> None:
    lists = ListStore()
    lists.add(revocation(1, A), "elsewhere")
    lists.add(revocation(1, A))  # this node has requested it
    for n in range(OTHERS_MAX + 5):
        key = KeyPair.from_seed(n.to_bytes(32))
        lists.add(revocation(1, B, by=key), "flood")
    assert len(lists.services()) == OTHERS_MAX + 1
    assert lists.owners(ID) == ids(A)
    for n in range(2 * REVOCATIONS_MAX):
        lists.add(revocation(n + 2, KeyPair.from_seed(bytes([n + 1]) * 32)))
    assert len(lists.of(ID)) == REVOCATIONS_MAX
