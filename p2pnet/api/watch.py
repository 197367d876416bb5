"""Follows a swarm's members and the hosts of VNodes: a snapshot, and then each change to it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass

from p2pnet.base.clock import wall_ms
from p2pnet.base.tasks import all_of, cancel_all
from p2pnet.client.connection import with_timeout
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.client.session import GONE, Session
from p2pnet.errors import UnreachableError, UsageError
from p2pnet.inspection import trace
from p2pnet.inspection.node_events import since_of
from p2pnet.v1.gossip_pb2 import MemberRecord
from p2pnet.v1.orchestrator_pb2 import StatusReply

logger = logging.getLogger(__name__)

WATCH_EVERY_S = 1.0
UNREAD_CHANGES_MAX = 1024  # then the watch waits for its reader

_STATES = {"member_came": "alive", "member_left": "left", "member_failed": "failed"}


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The first event of a watch. All later ones are changes to it.

    Attributes:
        members: the names of the members, by peer id. A name is "" unless its owner has chosen one.
        hosts: the peer id of each VNode's host, by the network's name and the VNode's.
    """

    members: Mapping[str, str]
    hosts: Mapping[str, Mapping[str, str]]


@dataclass(frozen=True, slots=True)
class MemberJoined:
    """A PNode has joined the swarm, or has come back."""

    peer_id: str
    name: str


@dataclass(frozen=True, slots=True)
class MemberLeft:
    """A PNode has announced that it leaves."""

    peer_id: str
    name: str


@dataclass(frozen=True, slots=True)
class MemberFailed:
    """A PNode no longer answers."""

    peer_id: str
    name: str


@dataclass(frozen=True, slots=True)
class VNodeMoved:
    """A VNode has a new host; with replicas, a new primary. `from_host` is "" if it had none."""

    network: str
    vnode: str
    from_host: str
    to_host: str
    reason: str


Change = MemberJoined | MemberLeft | MemberFailed | VNodeMoved


class MemberTracker:
    """Turns reports of members' states, which may repeat, into changes."""

    def __init__(self) -> None:
        self.names: dict[str, str] = {}

    def report(self, peer_id: str, name: str, state: str) -> Iterator[Change]:
        """Yields the change, if it is one."""
        if state not in GONE and peer_id not in self.names:
            self.names[peer_id] = name
            yield MemberJoined(peer_id, name)
        elif state in GONE and peer_id in self.names:
            yield (MemberLeft if state == "left" else MemberFailed)(
                peer_id, self.names.pop(peer_id)
            )

    async def compare(self, session: Session) -> list[Change]:
        """Returns the differences from the local node's list of members."""
        states = dict.fromkeys(self.names, ("", "failed"))  # unless the node still lists them
        for row in await session.members():
            record = MemberRecord.FromString(row.member_record.payload)
            states[record.peer_id] = record.capabilities.name, row.state
        return [change for peer, known in states.items() for change in self.report(peer, *known)]


class HostTracker:
    """Turns a network's successive statuses into the moves of its VNodes."""

    def __init__(self, status: StatusReply) -> None:
        self.hosts = {place.vnode: place.host for place in status.locations if not place.standby}
        self._network = status.name
        self._term = max((move.term for move in status.relocations), default=0)

    def update(self, status: StatusReply) -> Iterator[Change]:
        """Yields each move since the last status, also one that a later move has undone."""
        for move in [move for move in status.relocations if move.term > self._term]:
            self._term = move.term
            yield from self._move(move.vnode, move.to_host, move.reason)
        for place in status.locations:  # a first placement, or a replica that has taken over
            if not place.standby and place.term >= self._term:
                yield from self._move(place.vnode, place.host, status.detail)

    def _move(self, vnode: str, host: str, reason: str) -> Iterator[Change]:
        if (before := self.hosts.get(vnode, "")) != host:
            self.hosts[vnode] = host
            yield VNodeMoved(self._network, vnode, before, host, reason)


async def watch(
    session: Session, networks: Sequence[NetworkHandle], for_s: float | None
) -> AsyncGenerator[Snapshot | Change, None]:
    """See `AsyncClient.watch`."""
    until = None if for_s is None else asyncio.get_running_loop().time() + for_s
    members = MemberTracker()
    await with_timeout(members.compare(session))
    statuses = await all_of(network.status() for network in networks)
    trackers = list(map(HostTracker, statuses))
    hosts = {status.name: dict(each.hosts) for status, each in zip(statuses, trackers, strict=True)}
    yield Snapshot(dict(members.names), hosts)

    changes: asyncio.Queue[Change | Exception] = asyncio.Queue(UNREAD_CHANGES_MAX)

    async def collect(source: AsyncGenerator[Change, None]) -> None:
        try:
            async with aclosing(source):
                async for change in source:
                    await changes.put(change)
        except Exception as error:
            await changes.put(error)

    # No task group: it would cancel the reader's task while this generator is suspended.
    sources = [_member_changes(session, members), *map(_moves, networks, trackers)]
    tasks = [asyncio.create_task(collect(source)) for source in sources]
    try:
        while True:
            try:
                async with asyncio.timeout_at(until):
                    change = await changes.get()
            except TimeoutError:
                return
            if isinstance(change, Exception):
                raise change
            yield change
    finally:
        await cancel_all(tasks)


async def _member_changes(session: Session, members: MemberTracker) -> AsyncGenerator[Change, None]:
    """Follows the local node's events, and compares its members whenever some may be missing."""
    while True:
        events = trace.events(session, follow=True, since=since_of("0s", wall_ms()))
        is_following = False
        with suppress(UsageError):  # the stream has timed out, or `compare` says what is wrong
            async with aclosing(events):
                async for event in events:
                    changes: Sequence[Change] = ()
                    if event.event == "following":
                        is_following, changes = True, await members.compare(session)
                    elif is_following and (state := _STATES.get(event.event)):
                        name = event.fields.get("peer_name", "")
                        changes = list(members.report(event.fields["peer"], name, state))
                    for change in changes:
                        yield change
        for change in await members.compare(session):
            yield change
        await asyncio.sleep(WATCH_EVERY_S)  # a node with too many followers is polled


async def _moves(network: NetworkHandle, hosts: HostTracker) -> AsyncGenerator[Change, None]:
    """Polls the orchestrator, since only its own node has events of relocations."""
    while True:
        await asyncio.sleep(WATCH_EVERY_S)
        try:
            status = await network.status()
        except UnreachableError as error:
            logger.info("%s cannot be watched now: %s", network.name, error)
        else:
            for change in hosts.update(status):
                yield change
