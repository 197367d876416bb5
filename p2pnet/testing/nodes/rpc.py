"""Simulated gRPC and clocks, on which the production shells run.

Messages are serialized. Lost ones are retransmitted after TCP's timeouts, and streams are either
reliable and ordered, or broken. Each hop is a separate call, although real hops share a stream.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, TypeVar

from google.protobuf.message import Message

from p2pnet.base import clock
from p2pnet.base.keys import short
from p2pnet.errors import P2PNetError, RefusedError, RemoteError, UnreachableError
from p2pnet.hops.frames import Buffer, Request
from p2pnet.hops.hops_shell import Answer, Handler
from p2pnet.net.rpc.dialer import PeerContact
from p2pnet.net.rpc.methods import Caller, Method, refusal_for, refusal_of
from p2pnet.storage import transfers
from p2pnet.testing.environment import streams
from p2pnet.testing.environment.event_loop import ProcessLoop, current, running
from p2pnet.testing.environment.machine import Clock, Program
from p2pnet.testing.environment.replies import DeferredReply
from p2pnet.testing.environment.streams import End
from p2pnet.testing.environment.world import Machine, World
from p2pnet.v1 import vnode_pb2

M = TypeVar("M", bound=Message)

RPC_PROTOCOL = "calls"
CALL_EVENT = 40  # the event code in the trace
HOP = "VNode/Hop"
_OPEN_TIMEOUT_S = 5.0
_EPSILON_S = 0.001

# Called with (method, request, reply) for each answered call.
Witness = Callable[[str, bytes, bytes], None]


@dataclass(frozen=True, slots=True)
class Packet:
    """A serialized hop request or reply, with its tensor payload."""

    kind: type[Message]
    message: bytes
    payload: bytes | None

    @classmethod
    def of(cls, message: Message, payload: Buffer | None = None) -> Packet:
        """Serializes a message and copies its payload."""
        data = None if payload is None else bytes(payload)
        return cls(type(message), message.SerializeToString(deterministic=True), data)

    @property
    def data(self) -> memoryview | None:
        """A view of the payload."""
        return None if self.payload is None else memoryview(self.payload)


@dataclass(frozen=True, slots=True)
class Refused:
    """A handler's error, as gRPC would report it."""

    why: str


class Server(Program):
    """The gRPC server of one machine.

    Attributes:
        methods: handlers by "Service/Method"; `hop` handles hops.
        loop: the event loop of the serving process.
        witness: called for each reply.
        caller: creates a `Caller` from a peer id and a timeout.
        replays: the fraction of requests that are delivered again, up to `replay_s` later.
    """

    protocol = RPC_PROTOCOL

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.methods: dict[str, Method] = {}
        self.hop: Handler
        self.loop: ProcessLoop
        self.witness: Witness = lambda method, request, reply: None
        self.caller: Callable[[str, float], Caller] = Caller
        self.replays = 0.0
        self.replay_s = 5.0
        self._rng: random.Random = machine.world.rng_of("replays", machine.number)
        # Otherwise the handler of a dead caller's stream would be garbage, collected at any time.
        self._streams: set[asyncio.Task[None]] = set()
        machine.install(self)

    # As a `Program`

    def serve(self, peer_id: str, payload: Any) -> DeferredReply:
        if self.replays and self._rng.random() < self.replays:
            late_s = self._rng.uniform(0.0, self.replay_s)
            self.machine.after(late_s, self._serve, peer_id, *payload)
        return self._serve(peer_id, *payload)

    def size_bytes(self, payload: Any) -> int:
        return len(_bytes(payload[1] if isinstance(payload, tuple) else payload))

    # Request handling

    def _serve(self, peer_id: str, method: str, request: Any, timeout_s: float) -> DeferredReply:
        machine, later = self.machine, DeferredReply()
        machine.world.note(machine.number, CALL_EVENT, f"{method} {peer_id}".encode())
        if isinstance(request, End):
            # Skip duplicates and streams that the caller has abandoned: nothing would end their
            # task.
            if request.on_message is None and request.open:
                self.loop.enter(self._stream, peer_id, method, request)
            later.answer(b"")
        elif isinstance(request, Packet):
            self.loop.enter(self._hop, self.caller(peer_id, timeout_s), request, later)
        else:
            answer = self._answer(self.caller(peer_id, timeout_s), method, request, later)
            self.loop.enter(lambda: self.loop.create_task(answer))
        return later

    async def _answer(self, who: Caller, method: str, raw: bytes, later: DeferredReply) -> None:
        written: list[bytes] = []

        async def requests() -> AsyncIterator[bytes]:
            yield raw

        async def write(reply: bytes) -> None:
            written.append(reply)

        try:
            reply = await self._method(method).run(requests(), who, write)
        except Exception as error:
            later.answer(self._refused(method, error))
        else:
            answer = written[0] if reply is None else reply
            self.witness(method, raw, answer)
            later.answer(answer)

    def _stream(self, peer_id: str, method: str, end: End) -> None:
        received: asyncio.Queue[bytes | None] = asyncio.Queue()

        async def requests() -> AsyncIterator[bytes]:
            while (raw := await received.get()) is not None:
                yield raw

        async def write(reply: bytes) -> None:
            end.send(reply)
            await _drain(loop, end)

        async def run() -> None:
            over: Refused | None = None
            try:
                served = self._method(method)
                await served.run(requests(), self.caller(peer_id, served.timeout_s), write)
            except Exception as error:
                over = self._refused(method, error)
            finally:
                if loop.alive:
                    end.close(over)

        loop = self.loop
        task = loop.create_task(run())
        self._streams.add(task)
        task.add_done_callback(self._streams.discard)
        end.on_message = lambda raw: loop.enter(received.put_nowait, raw)
        end.ended = lambda why: loop.enter(task.cancel)

    def _method(self, name: str) -> Method:
        if name not in self.methods:
            raise RemoteError(f"there is no method {name}")
        return self.methods[name]

    def _hop(self, who: Caller, packet: Packet, later: DeferredReply) -> None:
        async def wait(found: Awaitable[Any]) -> None:
            try:
                later.answer(Packet.of(*await found))
            except Exception as error:
                fail(error)

        def fail(error: Exception) -> None:
            self._refused(HOP, error)
            refused = vnode_pb2.HopReply(refusal=refusal_for(error))
            later.answer(Packet.of(refused))

        request: Any = packet.kind.FromString(packet.message)
        try:
            found = self.hop(request, packet.data, who)
        except Exception as error:
            fail(error)
        else:
            if isinstance(found, tuple):
                later.answer(Packet.of(*found))
            else:
                self.loop.create_task(wait(found))

    def _refused(self, method: str, error: Exception) -> Refused:
        if not isinstance(error, (P2PNetError, TimeoutError)):
            self.loop.errors.append(f"{method}: {type(error).__name__}: {error}")
        return Refused(refusal_of(error)[1])


async def _drain(loop: ProcessLoop, end: End) -> None:
    """Waits while a stream's link is busy: backpressure."""
    while end.is_congested:
        drained = asyncio.Event()
        end.drained = partial(loop.enter, drained.set)
        await drained.wait()


def _size_on_link(scale: int, has_chunks: bool, raw: bytes | None) -> int:
    """The size of a stream's message, in which only a blob's own bytes are scaled."""
    if not (raw and has_chunks and scale > 1):
        return len(raw or b"")
    return len(raw) + (scale - 1) * len(vnode_pb2.BlobChunk.FromString(raw).data)


@contextmanager
def scaled_blobs(world: World, scale: int) -> Iterator[None]:
    """Makes each byte of a blob count as `scale` bytes on links, within the `with` block.

    The sizes and rates by which transfers decide shrink to match, so that they behave as with the
    large blobs. Other messages count as they are.
    """
    usual = {name: vars(transfers)[name] for name in ("CHUNK_BYTES", "BLOB_BYTES_PER_S_MIN")}
    vars(transfers).update(
        CHUNK_BYTES=max(1, round(transfers.CHUNK_BYTES / scale)),
        BLOB_BYTES_PER_S_MIN=transfers.BLOB_BYTES_PER_S_MIN / scale,
    )
    world.blob_scale = scale
    try:
        yield
    finally:
        vars(transfers).update(usual)
        world.blob_scale = 1


def _bytes(message: Any) -> bytes:
    if isinstance(message, Packet):
        return message.message + (message.payload or b"")
    return message if isinstance(message, bytes) else b""


class Dialer:
    """Makes a machine's outgoing calls, replacing both the real `Dialer` and `Hops`.

    `where` returns the addresses that the machine knows for a peer.
    """

    def __init__(self, machine: Machine) -> None:
        self.where: Callable[[str], Sequence[str]] = self._true_addrs
        self._machine = machine
        machine.world.wire.repeated[RPC_PROTOCOL] = None

    async def call(
        self,
        contact: PeerContact,
        method: str,
        request: Message,
        reply_type: type[M],
        *,
        timeout_s: float,
    ) -> M:
        raw = request.SerializeToString(deterministic=True)
        return reply_type.FromString(await self._ask(contact.peer_id, method, raw, timeout_s))

    async def hop(
        self, contact: PeerContact, request: Request, payload: Buffer | None, *, timeout_s: float
    ) -> Answer:
        reply = await self._ask(contact.peer_id, HOP, Packet.of(request, payload), timeout_s)
        return vnode_pb2.HopReply.FromString(reply.message), reply.data

    @asynccontextmanager
    async def stream(
        self, contact: PeerContact, method: str, reply_type: type[M], *, timeout_s: float
    ) -> AsyncIterator[MessageStream[M]]:
        machine, peer_id = self._machine, contact.peer_id
        if (other := machine.world.by_id.get(peer_id)) is None:
            raise UnreachableError(f"peer {short(peer_id)} is unknown")
        mine, theirs = streams.pair(machine, other)
        scale = machine.world.blob_scale
        mine.size_of = partial(_size_on_link, scale, method == "Blob/Put")
        theirs.size_of = partial(_size_on_link, scale, reply_type is vnode_pb2.BlobChunk)
        loop = running()
        stream = MessageStream(loop, mine, reply_type)
        try:
            await self._ask(peer_id, method, theirs, min(timeout_s, _OPEN_TIMEOUT_S))
            if (connection := machine.connections.get(peer_id)) is not None:
                mine.route_via(connection)
            yield stream
        finally:
            if loop.alive:
                mine.close()

    def is_relayed(self, contact: PeerContact) -> bool:
        if (connection := self._machine.connections.get(contact.peer_id)) is not None:
            return connection.relay is not None
        other = self._machine.world.by_id.get(contact.peer_id)
        return other is not None and other.nat is not None

    async def forget(self, peer_id: str) -> None:
        """Does nothing: the machine owns the connections."""

    async def close(self) -> None:
        """Does nothing."""

    async def _ask(self, peer_id: str, method: str, request: Any, timeout_s: float) -> Any:
        loop, machine = running(), self._machine
        until = loop.time() + timeout_s
        answer: asyncio.Future[Any] = loop.create_future()

        def done(reply: Any) -> None:
            if not answer.done():
                loop.enter(answer.set_result, reply)

        if not (loop.alive and machine.alive):
            pass  # the process died during the current callback
        elif peer_id == machine.peer_id:
            # A node calls itself without a socket, but still asynchronously.
            machine.after(0.0, self._ask_self, (method, request, timeout_s), done)
        else:
            machine.world.wire.request(
                machine,
                peer_id,
                RPC_PROTOCOL,
                (method, request, timeout_s),
                timeout_s=timeout_s,
                addrs=self.where(peer_id),
                done=lambda reply, who: done(reply if who is not None else None),
            )
        reply = await answer
        if reply is None:
            late = loop.time() >= until - _EPSILON_S
            who = f"peer {short(peer_id)}"
            raise UnreachableError(
                f"{who} did not answer in time" if late else f"cannot reach {who}"
            )
        if isinstance(reply, Refused):
            raise RefusedError(f"the peer refused: {reply.why}")
        return reply

    def _ask_self(self, payload: Any, done: Callable[[Any], None]) -> None:
        machine = self._machine
        boots, later = machine.boots, machine.programs[RPC_PROTOCOL].serve(machine.peer_id, payload)
        later.then(lambda reply: machine.dispatch(boots, done, reply))

    def _true_addrs(self, peer_id: str) -> Sequence[str]:
        other = self._machine.world.by_id.get(peer_id)
        return () if other is None else other.addrs


class MessageStream(Generic[M]):
    """The subset of a gRPC stream that callers of `Dialer.stream` use."""

    def __init__(self, loop: ProcessLoop, end: End, reply_type: type[M]) -> None:
        self._loop = loop
        self._end = end
        self._reply_type = reply_type
        self._received: asyncio.Queue[bytes | P2PNetError | None] = asyncio.Queue()
        end.on_message = lambda raw: loop.enter(self._received.put_nowait, raw)
        end.ended = lambda why: loop.enter(self._received.put_nowait, _error_of(why))

    def reset(self) -> None:
        """Simulates a lost connection."""
        self._end.reset("the connection was lost")

    async def write(self, message: Message) -> None:
        self._end.send(message.SerializeToString(deterministic=True))
        await _drain(self._loop, self._end)

    async def done_writing(self) -> None:
        """Half-closes the stream."""
        self._end.send(None)

    async def read(self, *, timeout_s: float | None = None) -> M | None:
        """Returns the next message, or None after the last. Raises the stream's error, if any."""
        try:
            async with asyncio.timeout(timeout_s):
                raw = await self._received.get()
        except TimeoutError:
            raise UnreachableError("the peer sent nothing in time") from None
        if isinstance(raw, bytes):
            return self._reply_type.FromString(raw)
        self._received.put_nowait(raw)  # later reads end in the same way
        if raw is not None:
            raise raw
        return None


def _error_of(why: object) -> P2PNetError | None:
    if isinstance(why, Refused):
        return RefusedError(f"the peer refused: {why.why}")
    return None if why is None else UnreachableError(str(why))


class Clocks(clock.Clocks):
    """The clocks of the machine whose process is running."""

    def __init__(self, world: World) -> None:
        self._world = world

    def now(self) -> float:
        loop = current()
        return loop.machine.now if loop is not None else self._world.now

    def wall_ms(self) -> int:
        loop = current()
        return loop.machine.wall_ms if loop is not None else Clock().wall_ms(self._world.now)


@contextmanager
def clocks_of(world: World) -> Iterator[None]:
    """Makes the shells read the simulated machines' clocks within the `with` block."""
    usual, clock.clocks = clock.clocks, Clocks(world)
    try:
        yield
    finally:
        clock.clocks = usual
