"""Joins a swarm: connects to bootstrap peers and former members, and finds members in the DHT.

`Joining` tries every peer that a node can start from: its bootstrap peers, peers with introductions
in a hivemind swarm, members that it knew in its last run or that have left since, and peers on the
local network. Any one member then reports all others.

`Rendezvous` is for a DHT that is shared with stock libp2p peers, where a bootstrap peer may know
nothing about our members. Members announce themselves as providers of a well-known key, and a
joining node looks up that key's providers, like any libp2p application
(github.com/libp2p/specs/tree/master/discovery). Providers are only unsigned hints about whom to
try; the member records that they then send are signed.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import TYPE_CHECKING

import trio

from p2pnet.base import clock
from p2pnet.base.backoff import Backoff, RetrySchedule
from p2pnet.base.core import keep_latest
from p2pnet.base.keys import short
from p2pnet.dht.dht_shell import Dht
from p2pnet.errors import CancelledByUs, RemoteError, UnreachableError
from p2pnet.gossip.gossip_events import MemberChanged
from p2pnet.gossip.gossip_shell import PROTOCOL as GOSSIP
from p2pnet.gossip.gossip_shell import Gossip
from p2pnet.gossip.snapshot import KNOWN_MAX, KnownMember, recalled
from p2pnet.gossip.statements import MemberRecord
from p2pnet.net.multiaddr import parse
from p2pnet.net.network import ConnectionChange, Network, NotAdmittedError, PeerInfo
from p2pnet.records.keyspace import record_key

if TYPE_CHECKING:
    from p2pnet.bootstrap.introduction import OpenIntroduction

MEMBERS_KEY = record_key("/p2pnet/members")
ENOUGH_PROVIDERS = 16  # with this many live providers, others need not provide the key
TRIES_AT_ONCE = 8
CONNECT_S = 5.0
JOIN_DIAL_TIMEOUT_S = 5.0
RENDEZVOUS_TIMEOUT_S = 10.0
ALONE_MIN_S = 2.0  # the first backoff between lookups while no other member is known
JOIN_RETRY_MAX_S = 60.0  # the longest backoff
LOOK_EVERY_S = 600.0  # so that partitions of a swarm merge

logger = logging.getLogger(__name__)


@dataclass(eq=False)
class Rendezvous:
    """Joins through members or stock libp2p peers. `run()` must be running.

    Args:
        provides: whether to provide the key; False for a short-lived client.
        shared: whether to expect stock peers in the DHT from the start. Otherwise lookups start
            when the first one is encountered.
    """

    network: Network
    gossip: Gossip
    dht: Dht
    _: KW_ONLY
    rng: random.Random
    provides: bool
    shared: bool

    def __post_init__(self) -> None:
        self._providing = False
        self._needed = trio.Event()
        self._looking = trio.Lock()  # one lookup at a time
        if self.shared:
            self._needed.set()

    async def join_through(self, addr: str) -> str:
        """Connects to the peer at a multiaddr with /p2p/, and through it to members.

        Returns that peer's id.

        Raises:
            RemoteError: the peer cannot be reached, or is a member that sends an invalid reply.
        """
        peer_id = await self.network.identify(addr, timeout_s=JOIN_DIAL_TIMEOUT_S)
        supported = await self.network.protocols(peer_id, timeout_s=JOIN_DIAL_TIMEOUT_S)
        if not supported or GOSSIP in supported:
            await self.gossip.sync_with(peer_id)
            await self.dht.meet(peer_id, (parse(addr).where,))
        else:
            await self.dht.meet(peer_id, (parse(addr).where,))
            logger.info(
                "peer %s only routes in the DHT and is not a member: looking for members",
                short(peer_id),
            )
            self._needed.set()
            await self._find_members()
        return peer_id

    async def run(self) -> None:
        """Once stock peers are involved, periodically looks for members and provides the key."""
        await self._needed.wait()
        alone = Backoff(ALONE_MIN_S, JOIN_RETRY_MAX_S)
        while True:
            await self._find_members()
            delay_s = LOOK_EVERY_S if self._others() else alone.failed()
            await trio.sleep(delay_s * self.rng.uniform(0.5, 1.0))

    async def _find_members(self) -> None:
        async with self._looking:
            try:
                found = await self.dht.providers(MEMBERS_KEY, RENDEZVOUS_TIMEOUT_S)
            except (RemoteError, CancelledByUs) as error:
                logger.debug("the lookup of members failed: %s", error)
                found = []
            # Peers near us in the DHT may also be members.
            near = [PeerInfo(peer_id, ()) for peer_id in self.network.connected()]
            await self._try_unknown([*found, *near])
            live_others = self._others()
            enough = sum(peer.peer_id in live_others for peer in found) >= ENOUGH_PROVIDERS
            if self.provides and not self._providing and not enough and near:
                self._providing = True  # the DHT retries if it fails now
                try:
                    await self.dht.provide(MEMBERS_KEY, RENDEZVOUS_TIMEOUT_S)
                except (RemoteError, CancelledByUs) as error:
                    logger.debug("could not provide the key of members yet: %s", error)

    async def _try_unknown(self, peers: Iterable[PeerInfo]) -> None:
        """Tries a random sample of the peers that are not known to be members."""
        known = (self.network.peer_id, *self._others())
        unknown = {peer.peer_id: peer for peer in peers if peer.peer_id not in known}
        some = self.rng.sample(sorted(unknown), min(len(unknown), TRIES_AT_ONCE))
        async with trio.open_nursery() as nursery:
            for peer_id in some:
                nursery.start_soon(self._try, unknown[peer_id])

    async def _try(self, peer: PeerInfo) -> None:
        try:
            if peer.peer_id not in self.network.connected():
                await self.network.connect(peer.peer_id, peer.addrs, timeout_s=CONNECT_S)
            if GOSSIP in await self.network.protocols(peer.peer_id, timeout_s=CONNECT_S):
                await self.gossip.sync_with(peer.peer_id)
        except (RemoteError, CancelledByUs) as error:
            logger.debug("could not join through peer %s: %s", short(peer.peer_id), error)

    def _others(self) -> tuple[str, ...]:
        ours = self.network.peer_id
        return tuple(m.peer_id for m in self.gossip.members() if m.state.live and m.peer_id != ours)


TRY_TIMEOUT_S = 15.0  # for a whole attempt: connecting, syncing members, entering the DHT
LOOK_RETRY_MIN_S = 5.0  # a lookup of introductions takes seconds of CPU
INTRODUCTIONS_S = 90.0  # for looking up introductions and trying them
NEAR_MAX = 256  # the most peers on the local network that are tried
ENOUGH_MET = 4  # with this many connected members, former members are not tried
RETURN_S = 5.0  # the delay before a member that has left is first tried
CAUSES_SHOWN = 3  # of the failed attempts to join
REFRESH_EVERY_S = 5.0
REFRESH_PEERS = 20  # the size of a bucket in the DHT's routing table

LookUp = Callable[[], Awaitable[Sequence["OpenIntroduction"]]]


@dataclass(slots=True)
class Progress:
    """How many bootstrap peers were reached. Written on trio, read from any thread."""

    wanted: int = 0
    reached: int = 0


@dataclass(eq=False)
class Joining:
    """Joins a node to its swarm. `tried` is set once a peer was reached, or all were tried.

    `joined_near` is called with the peer through which a swarm on the local network was joined.
    """

    network: Network
    gossip: Gossip
    dht: Dht
    rendezvous: Rendezvous
    _: KW_ONLY
    rng: random.Random
    now: Callable[[], float] = clock.now
    wall_ms: Callable[[], int] = clock.wall_ms
    client: bool = False
    joined_near: Callable[[str], None] = lambda peer_id: None

    def __post_init__(self) -> None:
        self._known: dict[str, MemberRecord] = {}
        self._left: dict[str, MemberRecord] = {}  # members that left during this run
        self._bootstrap: list[str] = []
        self._reached: dict[str, None] = {}
        # the last results, by swarm name
        self._introduced: dict[str, Sequence[OpenIntroduction]] = {}
        self._near: dict[str, PeerInfo] = {}
        self._reported_neighbour = ""
        self._last_errors: dict[str, str] = {}
        self._causes: dict[str, str] = {}  # why the first attempts failed, by what was tried
        self._wake = trio.Event()
        self.progress = Progress()
        self.tried = trio.Event()
        self.gossip.watch(self._member_changed)
        self.network.watch(self._connection_changed)

    def recall(self, known: Sequence[KnownMember]) -> None:
        """Adds the members from the last run to the member list, as peers to try."""
        ours = self.network.peer_id
        records = (k.member_record for k in known)
        self._known = {record.peer_id: record for record in records if record.peer_id != ours}
        now, wall_ms = self.now(), self.wall_ms()
        self.gossip.recall(recalled(k, now, wall_ms) for k in known if not k.member_record.left)

    def start_from(self, bootstrap: Sequence[str]) -> None:
        """Replaces the bootstrap peers: multiaddrs with /p2p/."""
        ours = self.network.peer_id
        self._bootstrap = [addr for addr in dict.fromkeys(bootstrap) if parse(addr).peer_id != ours]
        if own := tuple(parse(addr).where for addr in bootstrap if parse(addr).peer_id == ours):
            self.neighbour_found(PeerInfo(ours, own))
        self._wake.set()

    def neighbour_found(self, peer: PeerInfo) -> None:
        """Queues a libp2p peer on the local network, to be joined if it is a member.

        If it has our own identity, connecting to it warns the users of both nodes.
        """
        if self._near.get(peer.peer_id) != peer:
            keep_latest(self._near, peer.peer_id, peer, NEAR_MAX)
            self._report_neighbour(peer.peer_id)
            self._wake.set()

    def _report_neighbour(self, peer_id: str) -> None:
        """Reports the first peer on the local network that we joined, or that joined us."""
        if not self._reported_neighbour and peer_id in self._near and self._is_live_other(peer_id):
            self._reported_neighbour = peer_id
            self.joined_near(peer_id)

    async def run(
        self, bootstrap: Sequence[str], hivemind_swarms: Mapping[str, LookUp] | None = None
    ) -> None:
        """Tries all peers until cancelled; Gossip and Dht must be running.

        Args:
            bootstrap: multiaddrs with /p2p/.
            hivemind_swarms: functions that look up introductions, by the swarm's name.
        """
        lookups = dict(hivemind_swarms or {})
        self.start_from(bootstrap)
        self.progress.wanted = len(self._bootstrap) + len(lookups) + len(self._known)
        now = self.now()
        first = RetrySchedule(self._bootstrap, self.rng, now)
        before = RetrySchedule(list(self._known), self.rng, now)
        left, near = RetrySchedule([], self.rng, now), RetrySchedule([], self.rng, now)
        introduced_swarms = RetrySchedule(
            list(lookups), self.rng, now, at_once=1, retry_min_s=LOOK_RETRY_MIN_S
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._refresh_periodically)
            while True:
                self._wake = trio.Event()
                now = self.now()
                first.keep(self._bootstrap, now)
                for addr in first.due(now, lambda addr: self._is_live(parse(addr).peer_id)):
                    nursery.start_soon(self._try, first, addr, self.rendezvous.join_through)
                for peer_id in before.due(now, self._needless):
                    nursery.start_soon(self._try, before, peer_id, self._revisit)
                left.keep(self._left, now + RETURN_S)
                for peer_id in left.due(now, self._needless):
                    nursery.start_soon(self._try, left, peer_id, self._revisit)
                near.keep(self._near, now)
                for peer_id in near.due(now, self._is_live_other):
                    nursery.start_soon(self._try, near, peer_id, self._join_near)
                for name in introduced_swarms.due(now, self._introductions_needless):
                    look_up = partial(self._join_by_introductions, lookups[name])
                    nursery.start_soon(self._try, introduced_swarms, name, look_up, INTRODUCTIONS_S)
                tries = (first, before, introduced_swarms)
                if all(each.all_tried for each in tries):
                    self._all_tried()
                due = [at for each in (*tries, left, near) if (at := each.deadline()) is not None]
                with trio.move_on_after(max(0.0, min(due, default=math.inf) - self.now())):
                    await self._wake.wait()

    def refresh(self) -> None:
        """Reports some live members to the DHT again, since it drops peers that were slow."""
        alive = [m for m in self.gossip.members() if m.state.live]
        for member in self.rng.sample(alive, min(len(alive), REFRESH_PEERS)):
            if member.peer_id != self.network.peer_id:
                self._report_to_dht(member.member_record)

    async def _refresh_periodically(self) -> None:
        while True:
            await trio.sleep(REFRESH_EVERY_S)
            self.refresh()

    # Attempts

    async def _try(
        self,
        tries: RetrySchedule,
        name: str,
        reach: Callable[[str], Awaitable[object]],
        timeout_s: float = TRY_TIMEOUT_S,
    ) -> None:
        reached, cause = False, f"{name} gave no answer within {timeout_s:g} s"
        try:
            with trio.move_on_after(timeout_s):
                await reach(name)
                reached = True
                self._note_reached(name)
        except (RemoteError, CancelledByUs) as error:
            logger.info("could not join through %s: %s", name, error)
            is_reported = isinstance(error, NotAdmittedError) and not self.client
            cause = "a peer refuses this node" if is_reported else str(error)
        is_own = name == self.network.peer_id  # tried only to find a twin, so it should fail
        if not reached and not is_own and len(self._causes) < CAUSES_SHOWN:
            self._causes[name] = cause
        tries.ended(name, self.now(), reached=reached, alone=not self._has_live_connections(1))
        self._wake.set()

    def _note_reached(self, name: str) -> None:
        self._reached[name] = None
        self.progress.reached = len(self._reached.keys() - self._near.keys() - self._left.keys())
        self.tried.set()  # one peer is enough to learn about the others

    async def _revisit(self, peer_id: str) -> None:
        if (record := self._left.get(peer_id) or self._known.get(peer_id)) is None:
            raise UnreachableError("this peer was evicted from the list of former members")
        await self.network.connect(peer_id, record.addrs, timeout_s=JOIN_DIAL_TIMEOUT_S)
        await self.gossip.sync_with(peer_id)
        await self.dht.meet(peer_id, record.addrs)

    async def _join_near(self, peer_id: str) -> None:
        if peer_id not in self._near:
            raise UnreachableError("this peer was evicted from the list of local peers")
        addrs = self._near[peer_id].addrs
        await self.network.connect(peer_id, addrs, timeout_s=JOIN_DIAL_TIMEOUT_S)
        if GOSSIP not in await self.network.protocols(peer_id, timeout_s=JOIN_DIAL_TIMEOUT_S):
            raise UnreachableError("this libp2p peer is not a member")
        await self.gossip.sync_with(peer_id)
        await self.dht.meet(peer_id, addrs)

    async def _join_by_introductions(self, look_up: LookUp, name: str) -> None:
        """Looks up introductions and joins through them. Reaching one node is enough."""
        try:
            found = self._introduced[name] = await look_up()
            met: list[str] = []
            async with trio.open_nursery() as nursery:
                for one in found:
                    nursery.start_soon(self._start_from_any, one, name, met)
            if not met:
                raise UnreachableError(
                    f"none of the {len(found)} nodes introduced under {name!r} can be reached"
                )
        except RemoteError as error:
            if self._last_errors.get(name) != str(error):
                self._last_errors[name] = str(error)
                logger.warning("%s; this node keeps trying", error)
            raise
        self._last_errors.pop(name, None)

    async def _start_from_any(self, one: OpenIntroduction, name: str, met: list[str]) -> None:
        where = [parse(addr).where for addr in one.addrs]
        try:
            with trio.move_on_after(TRY_TIMEOUT_S):
                await self.network.connect(one.peer_id, where, timeout_s=JOIN_DIAL_TIMEOUT_S)
                await self.rendezvous.join_through(one.addrs[0])
                met.append(one.peer_id)
                self._note_reached(name)
        except (RemoteError, CancelledByUs) as error:
            logger.info("could not join through the introduced %s: %s", short(one.peer_id), error)

    def _introductions_needless(self, name: str) -> bool:
        """Whether the expensive lookup of introductions can be skipped."""
        introduced = self._introduced.get(name, ())
        is_reached = any(self._is_live(one.peer_id) for one in introduced)
        return is_reached or self._has_live_connections(ENOUGH_MET)

    def _all_tried(self) -> None:
        if self.tried.is_set():
            return
        self.tried.set()
        # A member may have dialled this node first.
        if self.progress.wanted and not (self.client or self._has_live_connections(1)):
            logger.warning("%s; this node keeps trying", self.why_alone())

    def why_alone(self) -> str:
        """Says that no member was reached, with the causes."""
        causes = "; ".join(dict.fromkeys(self._causes.values())) or "no peer has answered"
        if self.progress.reached:
            causes = "the bootstrap peers know no member"
        return f"cannot reach the swarm: {causes}"

    def _is_live(self, peer_id: str) -> bool:
        member = self.gossip.member(peer_id)
        return member is not None and member.state.live

    def _is_live_other(self, peer_id: str) -> bool:
        return peer_id != self.network.peer_id and self._is_live(peer_id)

    def _has_live_connections(self, enough: int) -> bool:
        return sum(map(self._is_live, self.network.connected())) >= enough

    def _needless(self, peer_id: str) -> bool:
        return self._has_live_connections(ENOUGH_MET) or self._is_live(peer_id)

    # Forwarding changes of members and connections to the DHT

    def _member_changed(self, change: MemberChanged) -> None:
        if change.peer_id == self.network.peer_id:
            return
        record = change.member_record
        if change.new.live:
            self._report_to_dht(record)
            self._report_neighbour(change.peer_id)
        else:
            self.dht.gone(change.peer_id)
            if record.left and not self.client and not record.capabilities.relays:
                # Gossip only retries failed members, not departed ones, and a member that returns
                # cannot dial a node behind NAT.
                keep_latest(self._left, change.peer_id, record, KNOWN_MAX)
                self._wake.set()
            if self._reported_neighbour == change.peer_id:
                self._reported_neighbour = ""

    def _report_to_dht(self, record: MemberRecord) -> None:
        self.dht.seen(record.peer_id, record.addrs, hidden=bool(record.capabilities.relays))

    def _connection_changed(self, change: ConnectionChange) -> None:
        if change.connected:
            self.dht.seen(change.peer_id)
