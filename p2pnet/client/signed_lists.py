"""Looks up and publishes signed lists: charters, services, revocations and display names.

Lookups go through the local node, which also asks the DHT.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair
from p2pnet.base.progress_shell import report_progress
from p2pnet.base.tasks import all_of, call_each
from p2pnet.client.connection import Connection, online_trusted
from p2pnet.errors import P2PNetError, RemoteError, UnreachableError, UsageError
from p2pnet.records.credentials import revocations_id
from p2pnet.records.display_names import list_id
from p2pnet.records.keyspace import service_key
from p2pnet.records.list_store import ListStore
from p2pnet.records.manifest import is_network_id
from p2pnet.records.proposals import board_id, id_of, version_id
from p2pnet.records.release_numbers import numbered, select
from p2pnet.records.service import (
    OWNERS_MAX,
    REVOKED,
    Service,
    make_payload,
    parse_public_key,
    sign,
)
from p2pnet.v1 import control_pb2, records_pb2
from p2pnet.v1.invitations_pb2 import ListBansRequest

_HISTORY_MAX = 10_000
LISTS_ASKED_MAX = 64
LIST_BANS_TIMEOUT_S = 10.0
KEYS_MAX = 16  # the most keys that a node looks up in one request

_histories: WeakKeyDictionary[Connection, list[Service]] = WeakKeyDictionary()  # the last one read


async def find(connection: Connection, charter_id: str) -> ListStore:
    """Returns a charter's newest lists and open proposals, following changes of governors."""
    lists, looked, found_by = ListStore(), "", charter_id
    while looked != found_by:
        looked = found_by
        await _find(connection, lists, looked, board_id(looked))
        found_by = lists.newest(charter_id).found_by
    return lists


async def find_all(connection: Connection, lists: ListStore, last: Service) -> list[Service]:
    """Returns all versions of a charter that peers still have, newest first.

    The local node sends those that it has in bulk. It looks each other one up, and then keeps it.
    A connection reads and verifies each version only once, since a command needs them often.
    """
    for version in reversed(_histories.get(connection, ())):
        lists.add_at(version_id(version.payload), version)
    known = lists.history(last)
    for _ in range(_HISTORY_MAX):
        first = known[-1].charter
        if first is None or not first.previous:
            break
        key = service_key(id_of(first.previous))
        reply = await connection.ask_node(
            control_pb2.GetRecordsRequest(keys=[key], wants_history=True)
        )
        _add(lists, [*reply.history, *map(_list_in, reply.records)])
        if not (earlier := lists.history(known[-1])[1:]):
            break
        known += earlier
        report_progress()
    _histories[connection] = known
    return list(known)


async def released(
    connection: Connection, named: str
) -> tuple[Service, records_pb2.Release, str] | None:
    """Returns a charter's newest version and a release, or None if there is no such charter.

    `named` is the charter's id for the current release, ID@vNUMBER or ID@STEP. The third result is
    `named`, with a number in place of a step, which a later release may share.

    Raises:
        NotFoundError, UsageError: see `numbered` and `select`.
    """
    charter_id, at, wanted = named.partition("@")
    if not is_network_id(charter_id):
        return None
    lists = await find(connection, charter_id)
    last = lists.newest(charter_id).service
    if last is None or last.charter is None:
        return None
    if not at and last.release is not None:
        return last, last.release, named
    releases = numbered(await find_all(connection, lists, last)) if at else []
    found = select(releases, last.name, wanted)
    return last, found.release, f"{charter_id}@v{found.number}"


async def find_names(connection: Connection, peer_ids: Sequence[str]) -> dict[str, str]:
    """Returns peers' display names by peer id. "" hides one that has opted out, or is banned."""
    lists = ListStore()
    wanted = {peer: list_id(peer) for peer in peer_ids[:LISTS_ASKED_MAX]}
    places = list(wanted.values())
    for first in range(0, len(places), KEYS_MAX):
        with suppress(P2PNetError):  # these peers are then shown without names
            await _find(connection, lists, *places[first : first + KEYS_MAX])
    found = {peer: lists.newest(place).service for peer, place in wanted.items()}
    names = {peer: service.says for peer, service in found.items() if service is not None}
    banned = await _banned(connection) if peer_ids else ()
    return names | {peer: "" for peer in peer_ids if peer in banned}


async def _banned(connection: Connection) -> set[str]:
    try:
        trusted = await online_trusted(connection, await connection.policy())
    except UnreachableError:  # they refuse this node
        return set()
    replies = await call_each(connection, trusted, ListBansRequest(), LIST_BANS_TIMEOUT_S)
    return {machine for reply in replies.values() for machine in reply.machines}


async def publish(connection: Connection, signed: records_pb2.SignedService) -> dict[str, Any]:
    """Publishes a signed list in the DHT.

    Raises:
        UsageError: too few governors signed it, or its version is not higher than the current one.
    """
    request = control_pb2.ServiceRequest(publish=signed)
    reply = await connection.ask_node(request)
    published: dict[str, Any] = json.loads(reply.json)
    return published


async def pinned(connection: Connection) -> dict[str, Any] | None:
    """Returns the service that the local node is restricted to, or None if it is unrestricted."""
    reply = await connection.ask_node(control_pb2.ServiceRequest())
    shown: dict[str, Any] | None = json.loads(reply.json)
    return shown


async def revoke(connection: Connection, authority: KeyPair, hosts: Iterable[str]) -> set[str]:
    """Publishes an authority's revocation list with these hosts. Returns those that are new in it.

    Raises:
        UsageError: the list has no room for them.
    """
    place = revocations_id(authority.peer_id)
    known = await find(connection, place)
    added = set(hosts) - known.owners(place)
    owners = sorted(map(parse_public_key, known.owners(place) | added))
    if len(owners) > OWNERS_MAX:
        raise UsageError(f"one authority can revoke {OWNERS_MAX} hosts: use another key")
    version = 1 + max((service.version for service in known.of(place)), default=0)
    payload = make_payload(
        REVOKED, 1, [authority.public_key], version=version, owners=owners, issued_at_ms=wall_ms()
    )
    signed = records_pb2.SignedService(payload=payload, signatures=[sign(payload, authority)])
    await publish(connection, signed)
    return added


async def revoked_by(connection: Connection, authorities: Sequence[str]) -> frozenset[str]:
    """Returns the peers that any of these authorities has revoked."""
    lists, places = ListStore(), list(map(revocations_id, authorities))
    await all_of(_find(connection, lists, place) for place in places)  # each must succeed
    return frozenset().union(*map(lists.owners, places))


async def _find(connection: Connection, lists: ListStore, *places: str) -> None:
    _add(lists, map(_list_in, await connection.dht_records(*map(service_key, places))))


def _list_in(held: records_pb2.HeldRecord) -> records_pb2.SignedService:
    record = records_pb2.Record.FromString(held.record.payload)
    return records_pb2.SignedService.FromString(record.body)


def _add(lists: ListStore, found: Iterable[records_pb2.SignedService]) -> None:
    for signed in found:
        with suppress(RemoteError):  # skips invalid lists
            lists.add(signed)
