"""gRPC calls to peers: dials them, authenticates this node, and pools the channels.

`Dialer` is the interface. `TcpDialer` starts with the targets that a peer announces. If those are a
relay's, it looks for a direct route in the background and switches to it. Runs on the asyncio loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    aclosing,
    asynccontextmanager,
    closing,
    nullcontext,
)
from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar

import grpc
import grpc.aio
from google.protobuf.message import Message

from p2pnet.base import clock
from p2pnet.base.backoff import Backoff
from p2pnet.base.clock import Causality
from p2pnet.base.keys import KeyPair, sha256, short
from p2pnet.errors import CancelledByUs, MalformedError, P2PNetError, UnreachableError, reraised
from p2pnet.net.identity import SERVER_NAME, pem_of
from p2pnet.net.nat import tunnel
from p2pnet.net.network import NEXT_DIAL_S
from p2pnet.net.rpc import local
from p2pnet.net.rpc.authentication import (
    PROTOCOL_VERSIONS,
    SESSION_METADATA,
    make_proof,
    version_range,
)
from p2pnet.net.rpc.channel import (
    CHANNEL_OPTIONS,
    LOCAL_METHOD,
    Channel,
    Metadata,
    NoSessionError,
    Stream,
    target_uri,
)
from p2pnet.net.traffic import GRPC, GRPC_CONNECTION_BYTES
from p2pnet.v1.session_pb2 import ChallengeReply, ChallengeRequest, OpenReply

if TYPE_CHECKING:
    from p2pnet.net.rpc.bandwidth_limit import Bandwidth

logger = logging.getLogger(__name__)

M = TypeVar("M", bound=Message)
T = TypeVar("T")

TARGETS_MAX = 8  # tried per peer
TARGET_S = 3.0  # for each target, from the connection to the open session
LINKS_MAX = 256  # channels kept
UPGRADE_FIRST_S = 5.0  # the first backoff between searches for a direct route
UPGRADE_LONGEST_S = 600.0  # the longest backoff
# These get a connection of their own: on a shared one, calls would wait behind the megabytes in its
# socket buffers (head-of-line blocking).
BULK_METHODS = frozenset({"Blob/Chunks", "Blob/Get", "Blob/Put", "Data/PutShard"})


@dataclass(frozen=True, slots=True)
class PeerContact:
    """A peer's gRPC targets ("host:port") and certificate, from its member record."""

    peer_id: str
    targets: tuple[str, ...]
    certificate_der: bytes
    relays: int = 0  # how many of the leading targets are relays

    def has_moved(self, now: PeerContact) -> bool:
        """Whether the peer has left all of these addresses, so connections to them are dead."""
        return bool(now.targets) and not any(target in now.targets for target in self.targets)


class RouteFinder(Protocol):
    """Finds direct routes to peers that are otherwise reached through a relay."""

    def find(self, contact: PeerContact) -> AsyncGenerator[tuple[str, str], None]:
        """Yields (gRPC URI, kind of route), best first; raises RemoteError."""

    def route_changed(self, peer_id: str, how: str) -> None:
        """Notes the kind of route that calls to a peer now take; "" means its relays."""


class Dialer(Protocol):
    """Authenticated calls to peers. Errors are those of `Channel.call`."""

    async def call(
        self,
        contact: PeerContact,
        method: str,
        request: Message,
        reply_type: type[M],
        *,
        timeout_s: float,
    ) -> M:
        """One request, one reply; `timeout_s` includes connecting."""

    def stream(
        self, contact: PeerContact, method: str, reply_type: type[M], *, timeout_s: float
    ) -> AbstractAsyncContextManager[Stream[M]]:
        """An open stream, for `async with`; see `Channel.stream`."""

    def is_relayed(self, contact: PeerContact) -> bool:
        """Whether a new call to the peer would go through a relay."""

    async def forget(self, peer_id: str) -> None:
        """Drops the peer's channels; the next call opens a new one."""

    async def close(self) -> None:
        """Drops all channels; calls in progress and later ones raise CancelledByUs."""


@dataclass(frozen=True, slots=True, eq=False)
class _Session:
    metadata: Metadata
    renew_at: float


class _LinkKey(NamedTuple):
    peer_id: str
    certificate_der: bytes
    is_bulk: bool = False


@dataclass(eq=False)
class TcpDialer:
    """Dials peers over TCP with TLS, pinned to each one's certificate.

    Attributes:
        also: additional keys whose possession it proves to each peer.
        tickets, credentials: presented to each peer.
        bandwidth: limits its streams; unary calls are small and not limited.
        route_finder: enables switching from relayed to direct connections.
    """

    keypair: KeyPair
    _: KW_ONLY
    versions: tuple[int, int] = PROTOCOL_VERSIONS
    links_max: int = LINKS_MAX
    target_s: float = TARGET_S
    causality: Causality | None = None
    also: Sequence[KeyPair] = ()
    tickets: Sequence[bytes] = ()
    credentials: Sequence[bytes] = ()
    bandwidth: Bandwidth | None = None
    route_finder: RouteFinder | None = None

    def __post_init__(self) -> None:
        self._closed = False
        # Least recently used first. Includes links that are still being dialled, so that
        # concurrent callers share them.
        self._links: OrderedDict[_LinkKey, _Link] = OrderedDict()
        self._background: dict[asyncio.Task[None], None] = {}  # closing channels, finding routes

    def show(self, tickets: Sequence[bytes]) -> None:
        """Presents these tickets from now on, including to connected peers."""
        self.tickets = tickets
        for link in self._links.values():
            link.is_outdated = True

    async def call(
        self,
        contact: PeerContact,
        method: str,
        request: Message,
        reply_type: type[M],
        *,
        timeout_s: float,
    ) -> M:
        async def ask(channel: Channel, metadata: Metadata, left_s: float) -> M:
            return await channel.call(
                method, request, reply_type, timeout_s=left_s, metadata=metadata
            )

        until = clock.now() + timeout_s
        async with self._linked(contact) as link:
            return await link.call(ask, until)

    @asynccontextmanager
    async def stream(
        self, contact: PeerContact, method: str, reply_type: type[M], *, timeout_s: float
    ) -> AsyncIterator[Stream[M]]:
        async def ask(channel: Channel, metadata: Metadata, left_s: float) -> Stream[M]:
            offer = None
            if method == LOCAL_METHOD and self.bandwidth is None:
                offer = local.offer(channel.target, sha256(contact.certificate_der))
            with closing(offer) if offer else nullcontext():
                return await channel.open(
                    method, reply_type, timeout_s=left_s, metadata=metadata, offer=offer
                )

        until = clock.now() + timeout_s
        # A second connection to a peer behind NAT would start at its relay again.
        is_bulk = method in BULK_METHODS and not contact.relays
        async with self._linked(contact, is_bulk=is_bulk) as link:
            stream = await link.call(ask, until)
            if self.bandwidth is not None and contact.peer_id != self.keypair.peer_id:
                stream.sends, stream.received = self.bandwidth.send, self.bandwidth.received
            try:
                yield stream
            finally:
                stream.cancel()

    def is_relayed(self, contact: PeerContact) -> bool:
        link = self._links.get(_LinkKey(contact.peer_id, contact.certificate_der))
        return bool(contact.relays) and not (link is not None and link.is_direct)

    async def forget(self, peer_id: str) -> None:
        """See `Dialer`. Calls in progress on the old channels may still finish."""
        for link in [link for key, link in self._links.items() if key.peer_id == peer_id]:
            self._retire(link)

    async def close(self) -> None:
        self._closed = True
        for link in list(self._links.values()):
            self._retire(link)
            self._dispose(link)
        await asyncio.gather(*self._background, return_exceptions=True)

    @asynccontextmanager
    async def _linked(self, contact: PeerContact, *, is_bulk: bool = False) -> AsyncIterator[_Link]:
        """The peer's link, kept open while in use, and dropped if the peer is lost."""
        if self._closed:
            raise CancelledByUs(f"did not call {_who(contact)}: this node is shutting down")
        key = _LinkKey(contact.peer_id, contact.certificate_der, is_bulk)
        link = self._links.get(key)
        if link is not None and link.contact.has_moved(contact):
            self._retire(link)
            link = None
        if link is None:
            link = self._links[key] = _Link(key, contact, self._dial, self._open_session)
            link.dialled.add_done_callback(lambda _: self._settle(link))
        self._links.move_to_end(key)
        while len(self._links) > self.links_max:
            self._retire(next(iter(self._links.values())))
        link.users += 1
        try:
            yield link
        finally:
            link.users -= 1
            self._settle(link)

    def _settle(self, link: _Link) -> None:
        if link.is_lost():
            self._retire(link)
        elif link.retired:
            if not link.users:
                self._dispose(link)
        elif self.route_finder and link.is_upgradable and not link.upgrade_task:
            link.upgrade_task = self._start(self._upgrade_route(link, self.route_finder))

    def _retire(self, link: _Link) -> None:
        """Makes the next call dial again; the channel closes after its last call."""
        link.retired = True
        if link.upgrade_task is not None:
            link.upgrade_task.cancel()
        if self._links.get(link.key) is link:
            del self._links[link.key]
        if not link.users:
            self._dispose(link)

    def _dispose(self, link: _Link) -> None:
        if not link.disposed:
            link.disposed = True
            self._start(_end(link.dialled))

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        background_task = asyncio.create_task(work)
        self._background[background_task] = None
        background_task.add_done_callback(self._background.pop)
        return background_task

    async def _upgrade_route(self, relayed: _Link, route_finder: RouteFinder) -> None:
        """Looks for a direct route, and uses it for later calls as long as it lasts."""
        backoff = Backoff(UPGRADE_FIRST_S, UPGRADE_LONGEST_S)
        found = await self._dial_direct(relayed.contact, route_finder)
        while found is None:
            await asyncio.sleep(backoff.failed())
            found = await self._dial_direct(relayed.contact, route_finder)
        channel, session, how = found

        async def ready(contact: PeerContact) -> tuple[Channel, _Session]:
            return channel, session

        direct = _Link(relayed.key, relayed.contact, ready, self._open_session)
        direct.is_direct = True
        direct.upgrade_task, relayed.upgrade_task = relayed.upgrade_task, None
        relayed.dialled.result()[0].surpassed = True
        self._retire(relayed)
        self._links[direct.key] = direct
        route_finder.route_changed(relayed.contact.peer_id, how)
        await channel.until_broken()
        route_finder.route_changed(relayed.contact.peer_id, "")
        self._retire(direct)  # the next call starts at the relay again

    async def _dial_direct(
        self, contact: PeerContact, route_finder: RouteFinder
    ) -> tuple[Channel, _Session, str] | None:
        try:
            async with aclosing(route_finder.find(contact)) as found:
                async for uri, how in found:
                    try:
                        return *await self._reach(contact, uri, f"({how})"), how
                    except UnreachableError as error:
                        logger.info("%s", error)
        except P2PNetError as error:
            logger.info("%s is reached through a relay: %s", _who(contact), error)
        return None

    async def _dial(self, contact: PeerContact) -> tuple[Channel, _Session]:
        """Dials a peer's targets until one answers.

        If a target does not accept a TCP connection soon, the next one is dialled too (Happy
        Eyeballs, RFC 8305). A handshake gets more time, since concurrent ones would only slow a
        busy machine down.

        Raises:
            UnreachableError: no target answers.
            VersionError, RefusedError: the peer answers but refuses.
            MalformedError: its certificate is invalid.
        """
        targets = contact.targets[:TARGETS_MAX]
        dials: list[_Dialling] = []
        found: _Dialling | None = None
        try:
            for number, target in enumerate(targets, start=1):
                dials.append(asyncio.create_task(self._reach_target(contact, target)))
                is_last = number == len(targets)
                found = await _first_answer(dials, None if is_last else NEXT_DIAL_S)
                slow = found is None and not dials[-1].done()
                if slow and (number <= contact.relays or await _accepts(target)):
                    found = await _first_answer(dials, self.target_s)
                if found is not None:
                    return found.result()
        finally:
            await asyncio.gather(*(_end(task) for task in dials if task is not found))
        failures = "; ".join(str(task.exception()) for task in dials)
        raise UnreachableError(failures or f"{_who(contact)} has no address for gRPC")

    async def _reach_target(self, contact: PeerContact, target: str) -> tuple[Channel, _Session]:
        with reraised(MalformedError, as_=UnreachableError):  # the other targets may be valid
            uri = target_uri(address := target.removeprefix(tunnel.TARGET_PREFIX))
        if address == target:
            channel, session = await self._reach(contact, uri, f"at {target}")
            channel.target = target
            return channel, session
        # Only the proxy resolves it.
        uri = f"dns:{tunnel.authority(contact.peer_id, tunnel.GRPC_LISTENER)}"
        return await self._reach(contact, uri, f"through the relay at {address}", proxy=address)

    async def _reach(
        self, contact: PeerContact, uri: str, where: str, proxy: str = ""
    ) -> tuple[Channel, _Session]:
        """Opens a channel and a session, through an HTTP `proxy` if any; raises as `_dial`."""
        options = dict(CHANNEL_OPTIONS) | {"grpc.ssl_target_name_override": SERVER_NAME}
        if proxy:
            options |= {"grpc.enable_http_proxy": 1, "grpc.http_proxy": f"http://{proxy}"}
        credentials = grpc.ssl_channel_credentials(pem_of(contact.certificate_der))
        raw = grpc.aio.secure_channel(uri, credentials, options=tuple(options.items()))
        channel = Channel(
            raw, f"{_who(contact)} {where}", causality=self.causality, peer_id=contact.peer_id
        )
        if all(key.peer_id != contact.peer_id for key in (self.keypair, *self.also)):
            channel.counter = GRPC  # calls to the user's own node stay on this machine
            GRPC.both_ways(GRPC_CONNECTION_BYTES)
        try:
            return channel, await self._open_session(contact, channel)
        except BaseException:
            await channel.close()
            raise

    async def _open_session(self, contact: PeerContact, channel: Channel) -> _Session:
        until = clock.now() + self.target_s
        hello = ChallengeRequest(versions=version_range(self.versions))
        challenge = await channel.call(
            "Session/Challenge", hello, ChallengeReply, timeout_s=self.target_s
        )
        digest = sha256(contact.certificate_der)
        proof = make_proof(
            self.keypair,
            challenge,
            digest,
            self.versions,
            self.also,
            self.tickets,
            self.credentials,
        )
        left_s = max(until - clock.now(), 0.0)
        reply = await channel.call("Session/Open", proof, OpenReply, timeout_s=left_s)
        # Renewed at half its lifetime, so that it does not expire during a call.
        return _Session(((SESSION_METADATA, reply.token),), clock.now() + reply.lifetime_s / 2)


_Dialling = asyncio.Task[tuple[Channel, _Session]]


async def _first_answer(dials: Sequence[_Dialling], timeout_s: float | None) -> _Dialling | None:
    """Waits for the first dial that reaches the peer; None if the newest fails or times out.

    Without `timeout_s`, returns None only when all have failed.
    """
    while pending := [task for task in dials if not task.done()]:
        done, _ = await asyncio.wait(
            pending, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
        )
        for each in done:
            if not isinstance(each.exception(), UnreachableError):
                return each
        if timeout_s is not None and (not done or dials[-1].done()):
            break
    return None


async def _accepts(target: str) -> bool:
    """Whether a target accepts a TCP connection within NEXT_DIAL_S."""
    host, _, port = target.rpartition(":")
    try:
        async with asyncio.timeout(NEXT_DIAL_S):
            _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
    except OSError:  # also TimeoutError
        return False
    writer.close()
    return True


async def _end(dialling: _Dialling) -> None:
    """Cancels dialling, or closes the channel."""
    dialling.cancel()  # no effect if it is done
    await asyncio.wait([dialling])
    if not dialling.cancelled() and dialling.exception() is None:
        await dialling.result()[0].close()


class _Link:
    """A channel to a peer with our session, shared by any number of calls."""

    def __init__(
        self,
        key: _LinkKey,
        contact: PeerContact,
        dial: Callable[[PeerContact], Coroutine[Any, Any, tuple[Channel, _Session]]],
        open_session: Callable[[PeerContact, Channel], Awaitable[_Session]],
    ) -> None:
        self.key = key
        self.dialled = asyncio.create_task(dial(contact))
        self.users = 0
        self.is_direct = not contact.relays  # or it has replaced a link through a relay
        self.retired = False  # takes no new calls
        self.disposed = False  # closed, or about to be
        self.upgrade_task: asyncio.Task[None] | None = None  # finds a direct route, or watches it
        self.contact = contact
        self._open_session = open_session
        self.is_outdated = False  # the next call opens a new session
        self._session: _Session | None = None
        self._lock = asyncio.Lock()

    async def call(
        self, ask: Callable[[Channel, Metadata, float], Awaitable[T]], until: float
    ) -> T:
        """Makes a call; retries once with a new session if the server has forgotten ours.

        The retry is safe: a server that rejects the session has not read the request.
        """
        channel, session = await self._in_time(self._ready(), until)
        try:
            return await ask(channel, session.metadata, max(until - clock.now(), 0.0))
        except NoSessionError:
            session = await self._in_time(self._renewed(channel, session), until)
            return await ask(channel, session.metadata, max(until - clock.now(), 0.0))

    @property
    def is_upgradable(self) -> bool:
        """Whether dialling has finished, and the peer announces relays."""
        return bool(self.contact.relays) and self.dialled.done()

    def is_lost(self) -> bool:
        """Whether dialling failed, or a later call could not reach the peer."""
        if not self.dialled.done():
            return False
        if self.dialled.cancelled() or self.dialled.exception() is not None:
            return True
        return self.dialled.result()[0].lost

    async def _in_time(self, awaitable: Awaitable[T], until: float) -> T:
        try:
            async with asyncio.timeout(until - clock.now()):
                return await awaitable
        except TimeoutError:
            raise UnreachableError(f"{_who(self.contact)} did not answer in time") from None

    async def _ready(self) -> tuple[Channel, _Session]:
        try:
            if not self.dialled.done():
                # A cancelled caller must not stop dialling for the others.
                await asyncio.shield(self.dialled)
            channel, session = self.dialled.result()
        except asyncio.CancelledError:
            if not self.dialled.cancelled():
                raise
            raise CancelledByUs("this node is shutting down") from None
        session = self._session or session
        if clock.now() >= session.renew_at or self.is_outdated:
            self.is_outdated = False
            session = await self._renewed(channel, session)
        return channel, session

    async def _renewed(self, channel: Channel, old: _Session) -> _Session:
        async with self._lock:
            if self._session is None or self._session is old:
                self._session = await self._open_session(self.contact, channel)
            return self._session


def _who(contact: PeerContact) -> str:
    return f"peer {short(contact.peer_id)}"
