"""Connections without a relay to peers that nobody can dial, as behind a home router.

    called back   we can be dialled: the peer dials us, and we use its connection backwards
    punched       neither can: both dial at the same moment, so that each router takes the other
                  side's packets for answers (Ford et al., "Peer-to-Peer Communication Across
                  Network Address Translators", 2005)

Both are arranged over libp2p, by way of a relay if need be. Then bytes pass as if the peer's port
had been dialled: TLS stays between caller and peer. Runs on trio.
"""

from __future__ import annotations

import ipaddress
import logging
import math
import os
import socket
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from p2pnet.base.keys import parse_message, short
from p2pnet.errors import MalformedError, UnreachableError
from p2pnet.net.multiaddr import Endpoint, of_socket, parse
from p2pnet.net.nat import tunnel
from p2pnet.net.nat.relay import join
from p2pnet.net.network import NEXT_DIAL_S
from p2pnet.net.swarm import Swarm
from p2pnet.v1 import reach_pb2

if TYPE_CHECKING:
    from trio_typing import TaskStatus  # libp2p installs trio-stubs, which hides trio's own

_log = logging.getLogger(__name__)

MEET = "/p2pnet/meet/1"
PLAIN = b"\0"  # the first byte of these connections
CALLED_BACK, PUNCHED = "called back", "punched"
MEET_S = 5.0
AGAIN_S = 0.25  # between tries to punch, of which there are few: the address may be a stranger's
PUNCHES_MAX = 8
ADDRS_MAX = 4
SERVED_MAX = 256  # connections for others
PEER_SERVED_MAX = 8
MIRRORS_MAX = 16
MIRROR_S = 2.0
_ID_BYTES = 16
_NOBODY = bytes(_ID_BYTES)
_LINE_BYTES_MAX = 128


@dataclass(frozen=True, slots=True)
class _Hole:
    """A port of this machine that its router knows, and the multiaddr that others see."""

    port: int
    outside: str


class Meetings:
    """Opens such connections, and takes part when others ask.

    Args:
        ports: (host, port) of this node's listeners: libp2p, then gRPC.
        direct: whether others can dial this node.
        mirrors: multiaddrs of members that can be dialled, and say how they see us.
    """

    def __init__(
        self,
        network: Swarm,
        nursery: trio.Nursery,
        ports: Sequence[tuple[str, int]],
        *,
        direct: Callable[[], bool],
        mirrors: Callable[[], Sequence[str]],
    ) -> None:
        self._network = network
        self._nursery = nursery
        self._ports = ports
        self._direct = direct
        self._mirrors = mirrors
        self._coming: dict[bytes, trio.MemorySendChannel[trio.SocketStream]] = {}
        self._served: Counter[str] = Counter()
        self._mirroring = 0
        network.serve(MEET, self._asked)
        network.serve_plain(PLAIN, self._come)

    @property
    def served(self) -> int:
        """How many connections it has opened for others, that still last."""
        return self._served.total()

    async def meet(self, peer_id: str, number: int) -> tuple[trio.SocketStream, str]:
        """A connection with a port of a peer, and which kind it is.

        Raises:
            UnreachableError, MalformedError: there is no such way to it now.
        """
        key = os.urandom(_ID_BYTES)
        meet = self._be_called if self._direct() else self._punch
        try:
            with trio.fail_after(MEET_S):
                return await meet(peer_id, reach_pb2.MeetRequest(id=key, number=number))
        except (OSError, trio.BrokenResourceError, trio.TooSlowError) as error:
            raise UnreachableError(f"did not meet peer {short(peer_id)}: {error!r}") from error

    async def can_punch(self) -> bool:
        """Whether two members see one port of ours alike, so that others can meet us there."""
        try:
            async with self._hole():
                return len(self._ip4_mirrors()) > 1
        except UnreachableError:
            return False

    async def leads_here(self, host: str, port: int, behind: str = "") -> bool:
        """Whether a relay's port, or its tunnel to the peer `behind` it, leads to a node."""
        try:
            with trio.fail_after(MIRROR_S):
                async with await tunnel.open_stream(host, port, behind) as stream:
                    await stream.send_all(PLAIN + _NOBODY)
                    return bool(await _line(stream))  # says that node's mirror
        except (OSError, UnreachableError, trio.BrokenResourceError, trio.TooSlowError):
            return False

    async def meet_at_socket(self, peer_id: str, number: int, path: Path) -> str:
        """Meets a peer, and connects it with the first program that dials this Unix socket.

        For gRPC, which opens its connections itself. Returns and raises as `meet`.
        """
        stream, how = await self.meet(peer_id, number)
        _remove(path)
        door = trio.socket.socket(socket.AF_UNIX)
        try:
            await door.bind(os.fspath(path))
            door.listen(1)
        except OSError as error:
            stream.socket.close()
            door.close()
            raise UnreachableError(f"no socket at {path}: {error}") from error
        self._nursery.start_soon(_connect_program, door, path, stream)
        return how

    async def _ask(self, peer_id: str, request: reach_pb2.MeetRequest) -> reach_pb2.MeetReply:
        message = request.SerializeToString()
        answer = await self._network.request(peer_id, MEET, message, timeout_s=MEET_S)
        reply = parse_message(reach_pb2.MeetReply, answer)
        if reply.refusal:
            raise UnreachableError(f"peer {short(peer_id)}: {reply.refusal[:200]}")
        return reply

    # Called back

    async def _be_called(
        self, peer_id: str, request: reach_pb2.MeetRequest
    ) -> tuple[trio.SocketStream, str]:
        request.addrs.extend(self._network.addrs()[:ADDRS_MAX])
        send, receive = trio.open_memory_channel[trio.SocketStream](1)
        self._coming[request.id] = send
        try:
            await self._ask(peer_id, request)
            return await receive.receive(), CALLED_BACK
        finally:
            self._coming.pop(request.id, None)
            with suppress(trio.WouldBlock):  # it came too late
                receive.receive_nowait().socket.close()

    async def _come(self, stream: trio.SocketStream) -> None:
        """Handles a connection that does not begin as libp2p's do."""
        with trio.move_on_after(MEET_S):
            key = await _first(stream)
            if key == _NOBODY:
                await self._mirror(stream)
            elif (coming := self._coming.pop(key, None)) is not None:
                # A copy, as the listener closes its own when this returns.
                coming.send_nowait(trio.SocketStream(stream.socket.dup()))

    async def _mirror(self, stream: trio.SocketStream) -> None:
        """Tells a peer at which address we see it, and keeps the connection while it needs that."""
        if self._mirroring < MIRRORS_MAX:
            self._mirroring += 1
            try:
                host, port = stream.socket.getpeername()[:2]
                await stream.send_all(of_socket(host, port).encode() + b"\n")
                await stream.receive_some(1)
            finally:
                self._mirroring -= 1

    # Punched

    async def _punch(
        self, peer_id: str, request: reach_pb2.MeetRequest
    ) -> tuple[trio.SocketStream, str]:
        async with self._hole() as hole:
            request.outside = hole.outside
            reply = await self._ask(peer_id, request)
            stream = await _punch(hole.port, _outside(reply.outside))
        try:
            if await _first(stream) != request.id:
                raise UnreachableError("somebody else has answered")
        except BaseException:
            stream.socket.close()
            raise
        return stream, PUNCHED

    def _ip4_mirrors(self) -> list[Endpoint]:
        """Only IPv4 has routers that translate addresses."""
        return [end for end in map(parse, self._mirrors()) if end.kind == "ip4"]

    @asynccontextmanager
    async def _hole(self) -> AsyncIterator[_Hole]:
        """A port of ours, and how it looks from outside while the block runs.

        Raises:
            UnreachableError: nobody can tell, or it looks different from each place.
        """
        port, seen = 0, dict[str, None]()
        streams: list[trio.SocketStream] = []
        try:
            try:
                with trio.fail_after(MIRROR_S):
                    for mirror in self._ip4_mirrors()[:2]:
                        streams.append(await _connect(port, mirror))
                        port = streams[0].socket.getsockname()[1]
                        await streams[-1].send_all(PLAIN + _NOBODY)
                        seen[await _line(streams[-1])] = None
            except (OSError, trio.BrokenResourceError, trio.TooSlowError) as error:
                raise UnreachableError(f"a member does not say how it sees us: {error!r}") from None
            if len(seen) != 1:
                raise UnreachableError(
                    "this machine's router gives each connection another port"
                    if seen
                    else "no member can say how this machine looks from outside"
                )
            yield _Hole(port, next(iter(seen)))
        finally:
            for stream in streams:
                stream.socket.close()

    # For others

    async def _asked(self, peer_id: str, message: bytes) -> bytes:
        request = parse_message(reach_pb2.MeetRequest, message)
        if len(request.id) != _ID_BYTES or request.number >= len(self._ports):
            raise MalformedError("a peer asks to meet in an invalid way")
        reply = reach_pb2.MeetReply()
        if self.served >= SERVED_MAX or self._served[peer_id] >= PEER_SERVED_MAX:
            reply.refusal = "this peer has as many connections as it can"
        else:
            try:
                reply.outside = await self._nursery.start(self._serve, peer_id, request)
            except UnreachableError as error:
                reply.refusal = str(error)
        return reply.SerializeToString()

    async def _elsewhere(self, addr: str) -> Endpoint:
        """Where a peer wants to be called back: as with adverts, not on this very machine."""
        end = parse(addr)
        try:
            found = await trio.socket.getaddrinfo(end.host, end.port, type=socket.SOCK_STREAM)
        except OSError as error:
            raise UnreachableError(f"{end.host} is not known here: {error}") from error
        host = str(found[0][4][0])
        alone = all(_is_here(parse(own).host) for own in self._network.own_addrs())
        if end.port < 1024 or (_is_here(host) and not alone):
            raise MalformedError(f"{addr[:80]!r} is no address to call back")
        return replace(end, host=host)

    async def _serve(
        self,
        peer_id: str,
        request: reach_pb2.MeetRequest,
        task_status: TaskStatus[str] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Opens the connection that a peer wants, and joins it with the port that this is for."""
        self._served[peer_id] += 1
        patience = trio.CancelScope()
        try:
            with patience:
                if request.addrs:
                    ends = [await self._elsewhere(addr) for addr in request.addrs[:ADDRS_MAX]]
                    task_status.started("")
                    patience.deadline = trio.current_time() + MEET_S
                    stream = await _dial_any(ends)
                else:
                    where = _outside(request.outside)
                    async with self._hole() as hole:
                        task_status.started(hole.outside)
                        patience.deadline = trio.current_time() + MEET_S
                        stream = await _punch(hole.port, where)
                async with stream:
                    await stream.send_all(PLAIN + request.id)
                    async with await trio.open_tcp_stream(*self._ports[request.number]) as here:
                        patience.deadline = math.inf
                        await join(stream, here)
        except (OSError, trio.BrokenResourceError) as error:
            _log.debug("did not meet peer %s: %r", short(peer_id), error)
        finally:
            self._served[peer_id] -= 1
            self._served += Counter()  # drops zeros


def _remove(path: Path) -> None:
    with suppress(FileNotFoundError):
        os.unlink(path)


async def _connect_program(
    door: trio.socket.SocketType, path: Path, stream: trio.SocketStream
) -> None:
    async with stream:
        caller = None
        with door, trio.move_on_after(MEET_S):
            caller, _ = await door.accept()
        _remove(path)
        if caller is not None:
            async with trio.SocketStream(caller) as here:
                await join(here, stream)


async def _dial_any(ends: Sequence[Endpoint]) -> trio.SocketStream:
    """The first of these that answers; each is dialled soon after the one before."""
    found: list[trio.SocketStream] = []
    failures: list[OSError] = []

    async def dial(end: Endpoint, over: trio.Event) -> None:
        try:
            found.append(await trio.open_tcp_stream(end.host, end.port))
            nursery.cancel_scope.cancel()
        except OSError as error:
            failures.append(error)
        over.set()

    async with trio.open_nursery() as nursery:
        for end in ends:
            over = trio.Event()
            nursery.start_soon(dial, end, over)
            with trio.move_on_after(NEXT_DIAL_S):
                await over.wait()
    if not found:
        raise failures[0]
    for other in found[1:]:
        other.socket.close()
    return found[0]


async def _punch(port: int, where: Endpoint) -> trio.SocketStream:
    """Dials from a port of ours until the other side does the same; raises OSError."""
    for _ in range(PUNCHES_MAX - 1):
        try:
            return await _connect(port, where)
        except OSError:  # its router has refused, as the other side had not begun yet
            await trio.sleep(AGAIN_S)
    return await _connect(port, where)


async def _connect(port: int, where: Endpoint) -> trio.SocketStream:
    """Dials from a port of ours, 0 for any, which other connections may have, too."""
    tcp = trio.socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        for option in ("SO_REUSEADDR", "SO_REUSEPORT"):
            if hasattr(socket, option):
                tcp.setsockopt(socket.SOL_SOCKET, getattr(socket, option), 1)
        await tcp.bind(("0.0.0.0", port))
        await tcp.connect((where.host, where.port))
    except BaseException:
        tcp.close()
        raise
    return trio.SocketStream(tcp)


def _outside(addr: str) -> Endpoint:
    """Where a stranger wants to be dialled: never in a network that only we can reach."""
    end = parse(addr)
    if end.kind != "ip4" or end.port < 1024 or not _is_outside(end.host):
        raise MalformedError(f"{addr[:80]!r} is no address to meet at")
    return end


def _is_here(host: str) -> bool:
    """Whether an address leads to this machine, whoever uses it."""
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:  # a name, which we announce ourselves
        return False
    ip = getattr(ip, "ipv4_mapped", None) or ip
    return ip.is_loopback or ip.is_unspecified


def _is_outside(host: str) -> bool:
    return ipaddress.ip_address(host).is_global


async def _first(stream: trio.SocketStream) -> bytes:
    """The id with which a connection begins; less if it ends."""
    got = b""
    while len(got) <= _ID_BYTES and (more := await stream.receive_some(_ID_BYTES + 1 - len(got))):
        got += more
    return got.removeprefix(PLAIN)


async def _line(stream: trio.SocketStream) -> str:
    """What a mirror says."""
    got = b""
    while not got.endswith(b"\n") and len(got) < _LINE_BYTES_MAX:
        if not (more := await stream.receive_some(_LINE_BYTES_MAX - len(got))):
            raise UnreachableError("a member does not say how this machine looks from outside")
        got += more
    return got.decode(errors="replace").strip()
