"""Runs the hop protocol over gRPC streams: `Hops` calls peers, `HopsServer` serves them.

Used by nodes and clients, on the gRPC thread. All requests to a peer share one stream, which is
opened when needed and replaced before it reaches its maximum age.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from p2pnet.base.driver import Alarm
from p2pnet.base.keys import short
from p2pnet.base.tasks import cancel_all, fail
from p2pnet.errors import CancelledByUs, P2PNetError, RefusedError, ResourceError, UnreachableError
from p2pnet.hops.frames import (
    EXCHANGES_MAX,
    PAYLOAD_BYTES_MAX,
    QUOTA_BYTES,
    Buffer,
    Quota,
    Request,
)
from p2pnet.hops.protocol import UNKNOWN_BYTES_MAX, Cancelled, Requested, Requester, Responder
from p2pnet.hops.timings import SERVED_IDLE_S, STREAM_IDLE_S
from p2pnet.net.rpc.channel import Stream
from p2pnet.net.rpc.dialer import Dialer, PeerContact
from p2pnet.net.rpc.methods import Caller, Method, RawRequests, refusal_for
from p2pnet.v1 import vnode_pb2

logger = logging.getLogger(__name__)

CLIENT_STREAMS_MAX = 256
OPEN_S = 15.0
STREAM_S = 3600.0  # a stream's maximum age; no new requests in the last quarter
UNSENT_BYTES_MAX = 64 << 20  # per stream; beyond it callers wait

CALLER_STREAMS_MAX = 8  # per caller
ALL_EXCHANGES_MAX = 4096  # of all callers together
ALL_BYTES_MAX = 1 << 30  # received and not yet released, of all callers together
GROUP_SHARE = 0.75  # of those two limits, for the callers in one IP group
UNKNOWN_QUOTA_BYTES = UNKNOWN_BYTES_MAX + (1 << 20)  # for unknown networks, per caller
ALL_UNKNOWN_QUOTA_BYTES = 192 << 20  # for unknown networks, of all callers together

Answer = tuple[vnode_pb2.HopReply, memoryview | None]
_WITH_TENSOR = (  # requests whose replies carry a tensor
    vnode_pb2.ForwardRequest,
    vnode_pb2.CollectRequest,
    vnode_pb2.SubgraphRequest,
    vnode_pb2.GradientRequest,
    vnode_pb2.StatedRequest,
)


class Hops:
    """Sends requests to peers, over a dialer's channels."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._streams: dict[tuple[str, bytes], _ClientStream] = {}
        self._closed = False

    async def hop(
        self, contact: PeerContact, request: Request, payload: Buffer | None, *, timeout_s: float
    ) -> Answer:
        """Sends a request with its payload; returns the reply with its payload.

        The sent payload must not change meanwhile. `timeout_s` includes the wait while too much
        is already being sent to that peer, but not the time for which the reply keeps arriving.

        Raises:
            UnreachableError: no connection, or timeout.
            VersionError, RefusedError: the peer refused the connection.
            MalformedError: the peer broke the protocol.
            ResourceError: the payload is over PAYLOAD_BYTES_MAX.
            CancelledByUs: this node is shutting down.
        """
        data = None if payload is None else memoryview(payload)
        if data is not None and data.nbytes > PAYLOAD_BYTES_MAX:
            raise ResourceError(
                f"a payload of {data.nbytes} bytes cannot be sent; the limit is "
                f"{PAYLOAD_BYTES_MAX}: use smaller batches"
            )
        began = asyncio.get_running_loop().time()
        client = self._stream_to(contact)
        try:
            return await client.ask(request, data, began + timeout_s)
        except TimeoutError:
            if client.heard_at < began + timeout_s / 2:  # the connection may be dead
                self._drop(client)
                await self._dialer.forget(contact.peer_id)
            raise UnreachableError(
                f"peer {short(contact.peer_id)} did not answer in time"
            ) from None

    def renew(self) -> None:
        """Opens new streams for later requests."""
        for client in list(self._streams.values()):
            self._drop(client)

    async def close(self) -> None:
        """Closes all streams; pending calls raise CancelledByUs."""
        self._closed = True
        clients = list(self._streams.values())
        for client in clients:
            client.end(CancelledByUs("this node is shutting down"))
        await asyncio.gather(*(client.over for client in clients), return_exceptions=True)

    def _stream_to(self, contact: PeerContact) -> _ClientStream:
        if self._closed:
            raise CancelledByUs("the request was not sent: this node is shutting down")
        key = (contact.peer_id, contact.certificate_der)
        client = self._streams.get(key)
        if client is None or not client.takes_more() or client.contact.has_moved(contact):
            if client is not None:
                self._drop(client)
            while len(self._streams) >= CLIENT_STREAMS_MAX:
                self._drop(next(iter(self._streams.values())))
            client = self._streams[key] = _ClientStream(self._dialer, contact, self._drop)
        return client

    def _drop(self, client: _ClientStream) -> None:
        if self._streams.get(client.key) is client:
            del self._streams[client.key]
        client.retire()


class _ClientStream:
    """One stream to a peer, with its pending requests. It closes itself when idle or retired."""

    def __init__(
        self, dialer: Dialer, contact: PeerContact, drop: Callable[[_ClientStream], None]
    ) -> None:
        self.key = (contact.peer_id, contact.certificate_der)
        self.contact = contact
        loop = asyncio.get_running_loop()
        self.heard_at = 0.0  # the last sign of life from the peer
        self.over = loop.create_task(self._run(dialer, contact))
        self._drop = drop
        self._loop = loop
        self._used_at = loop.time()
        self._retire_at = self._used_at + 0.75 * STREAM_S
        self._retired = False
        self._error: P2PNetError | None = None
        self._core = Requester()
        self._alarm = Alarm(self._late)
        self._stream: Stream[vnode_pb2.HopFrame] | None = None
        self._opened = asyncio.Event()  # or failed to open
        self._to_send = asyncio.Event()
        self._room = asyncio.Event()
        self._waiting: dict[int, asyncio.Future[Answer]] = {}
        self._users = 0
        self._idle = loop.call_later(STREAM_IDLE_S, self._check_idle)

    def takes_more(self) -> bool:
        """Whether it accepts new requests."""
        if self._stream is not None and self._stream.surpassed:
            return False
        return not self._retired and self._error is None and self._loop.time() < self._retire_at

    async def ask(self, request: Request, payload: memoryview | None, until: float) -> Answer:
        """See `Hops.hop`; raises TimeoutError at `until`, unless the reply is arriving."""
        self._users += 1
        try:
            if self._stream is None or self._error is not None or self._is_full():
                await self._wait_for_room(until)
            assert self._stream is not None
            now = self._loop.time()
            id = self._core.ask(
                request,
                payload,
                now,
                until - now,
                self._stream.stamp(),
                reply_bytes_max=PAYLOAD_BYTES_MAX if isinstance(request, _WITH_TENSOR) else 0,
            )
            self._alarm.by(until)
            answer: asyncio.Future[Answer] = self._loop.create_future()
            self._waiting[id] = answer
            self._to_send.set()
            try:
                return await answer
            finally:
                del self._waiting[id]
                self._core.give_up(id)
                if self._core.outbox:
                    self._to_send.set()
                self._room.set()
        finally:
            self._used_at = self._loop.time()
            self._users -= 1
            if self._retired and not self._users:
                self.end()

    async def _wait_for_room(self, until: float) -> None:
        async with asyncio.timeout_at(until):
            await self._opened.wait()
            while self._error is None and self._is_full():
                self._room.clear()
                await self._room.wait()
        if self._error is not None:
            raise _copy(self._error)

    def _late(self) -> float:
        for id in self._core.late(self._loop.time()):
            fail(self._waiting[id], TimeoutError())
        self._to_send.set()
        return self._core.until

    def retire(self) -> None:
        """Accepts no new requests, and closes after the pending ones."""
        self._retired = True
        if not self._users:
            self.end()

    def end(self, error: P2PNetError | None = None) -> None:
        """Closes the stream now."""
        if self._error is None:
            self._error = error or CancelledByUs("the stream to the peer was closed")
        self.over.cancel()

    def _is_full(self) -> bool:
        return self._core.open >= EXCHANGES_MAX or self._core.outbox.unsent_bytes > UNSENT_BYTES_MAX

    async def _run(self, dialer: Dialer, contact: PeerContact) -> None:
        try:
            async with AsyncExitStack() as stack:
                async with asyncio.timeout(OPEN_S):
                    stream: Stream[vnode_pb2.HopFrame] = await stack.enter_async_context(
                        dialer.stream(contact, "VNode/Hops", vnode_pb2.HopFrame, timeout_s=STREAM_S)
                    )
                self._stream = stream
                self._opened.set()
                sender = self._loop.create_task(self._send(stream))
                try:
                    await self._receive(stream)
                finally:
                    sender.cancel()
                    await asyncio.wait([sender])
        except TimeoutError:
            self._error = UnreachableError(f"peer {short(contact.peer_id)} did not answer in time")
        except P2PNetError as error:
            self._error = self._error or error
        except asyncio.CancelledError:
            self._error = self._error or CancelledByUs("the stream to the peer was closed")
        finally:
            self._ended()

    async def _receive(self, stream: Stream[vnode_pb2.HopFrame]) -> None:
        while (raw := await stream.read_raw()) is not None:
            self.heard_at = self._loop.time()
            replied = self._core.receive(raw, self.heard_at)
            if replied is not None:
                stream.advance_clock(replied.hlc)
                answer = self._waiting.get(replied.id)
                if answer is not None and not answer.done():
                    answer.set_result((replied.reply, replied.payload))
        raise UnreachableError("the peer closed the stream")

    async def _send(self, stream: Stream[vnode_pb2.HopFrame]) -> None:
        with suppress(P2PNetError):  # `_receive` gets the reason
            while True:
                while (frame := self._core.outbox.take()) is not None:
                    await stream.write_raw(frame)
                    self._room.set()
                    if self._core.outbox:  # the peer reads: it may be slow, but it is alive
                        self.heard_at = self._loop.time()
                self._to_send.clear()
                await self._to_send.wait()

    def _ended(self) -> None:
        assert self._error is not None
        self._idle.cancel()
        self._alarm.stop()
        for answer in self._waiting.values():
            fail(answer, _copy(self._error))
        self._opened.set()
        self._room.set()
        self._drop(self)

    def _check_idle(self) -> None:
        quiet_s = self._loop.time() - self._used_at
        if quiet_s >= STREAM_IDLE_S and not self._users:
            self._drop(self)
        else:
            self._idle = self._loop.call_later(max(STREAM_IDLE_S - quiet_s, 1.0), self._check_idle)


def _copy(error: P2PNetError) -> P2PNetError:
    """A copy for each waiter: raising one instance in several tasks would mix their tracebacks."""
    return type(error)(str(error))


ServedAnswer = tuple[vnode_pb2.HopReply, Buffer | None]
Handler = Callable[
    [Request, memoryview | None, Caller], ServedAnswer | Coroutine[Any, Any, ServedAnswer]
]
Screen = Callable[[Request, Caller, bool], None]


class HopsServer:
    """Serves the streams of all callers.

    Args:
        hop: handles a request; its exceptions become refusals. It returns a coroutine only if it
            must wait: a task costs more than everything else here.
        bytes_max: returns the largest payload allowed for a request, or None if its network is
            unknown.
        screen: may raise RefusedError before a request's payload is read. Its last argument is
            whether the network is known.
        limits_groups: whether an IP group gets only `GROUP_SHARE`. A swarm is often one
            subnet.
    """

    def __init__(
        self,
        hop: Handler,
        bytes_max: Callable[[Request], int | None],
        screen: Screen | None = None,
        limits_groups: Callable[[], bool] = bool,
    ) -> None:
        self._hop = hop
        self._bytes_max = bytes_max
        self._screen, self._limits_groups = screen, limits_groups
        self._room = Quota(ALL_EXCHANGES_MAX, ALL_BYTES_MAX)
        self._unknown = Quota(ALL_EXCHANGES_MAX, ALL_UNKNOWN_QUOTA_BYTES)
        self._callers: dict[str, tuple[Quota, Quota, int]] = {}  # and open streams
        self._groups = WeakValueDictionary[str, Quota]()  # kept alive by their callers' quotas
        self._served: dict[asyncio.Task[None], None] = {}
        self.method = Method(self._serve, False, STREAM_S)

    async def close(self) -> None:
        """Closes every stream."""
        await cancel_all(self._served)

    async def _serve(
        self, requests: RawRequests, caller: Caller, write: Callable[[bytes], Awaitable[None]]
    ) -> None:
        room, unknown, streams = self._callers.get(caller.peer_id) or (*self._quotas(caller), 0)
        if streams >= CALLER_STREAMS_MAX:
            raise RefusedError(
                f"you have {streams} streams open already, the most allowed; close one first"
            )
        self._callers[caller.peer_id] = room, unknown, streams + 1
        core = Responder(partial(self._screened, caller), room, unknown)
        serving = _Serving(self._hop, core, caller, write)
        task = asyncio.ensure_future(serving.run(requests))
        self._served[task] = None
        try:
            await task
        except asyncio.CancelledError:
            me = asyncio.current_task()
            if me is not None and me.cancelling():
                raise
            raise CancelledByUs("this node is shutting down") from None
        finally:
            task.cancel()
            del self._served[task]
            *_, streams = self._callers[caller.peer_id]
            if streams == 1:
                del self._callers[caller.peer_id]
            else:
                self._callers[caller.peer_id] = room, unknown, streams - 1

    def _screened(self, caller: Caller, request: Request) -> int | None:
        limit_bytes = self._bytes_max(request)
        if self._screen is not None:
            self._screen(request, caller, limit_bytes is not None)
        return limit_bytes

    def _quotas(self, caller: Caller) -> tuple[Quota, Quota]:
        within = self._room
        if self._limits_groups():
            share = int(GROUP_SHARE * ALL_EXCHANGES_MAX), int(GROUP_SHARE * ALL_BYTES_MAX)
            within = self._groups.setdefault(caller.ip_group, Quota(*share, self._room))
        room = Quota(EXCHANGES_MAX, QUOTA_BYTES, within)
        return room, Quota(EXCHANGES_MAX, UNKNOWN_QUOTA_BYTES, room, self._unknown)


@dataclass(eq=False)
class _Serving:
    """The serving side of one stream."""

    hop: Handler
    core: Responder
    caller: Caller
    write: Callable[[bytes], Awaitable[None]]

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._alarm = Alarm(self._late)
        self._tasks: dict[int, asyncio.Task[None]] = {}  # running handlers
        self._sending: asyncio.Task[Any] | None = None
        self._sent = asyncio.Event()

    async def run(self, requests: RawRequests) -> None:
        """Runs until the caller closes the stream; raises MalformedError if it breaks the rules."""
        core, idle_at = self.core, self._loop.time() + SERVED_IDLE_S
        try:
            async with asyncio.timeout_at(idle_at) as idle_timeout:
                async for raw in requests:
                    now = self._loop.time()
                    if isinstance(event := core.receive(raw, now), Requested):
                        self._on_request(event)
                    elif event is not None:
                        self._on_cancel(event)
                    self._alarm.by(core.until)
                    if core.outbox and self._sending is None:
                        # Send one frame from here: waking another task costs more than the rest.
                        self._sending = asyncio.current_task()
                        await self._send(1)
                        self._send_on()
                    while core.outbox.is_full or core.outbox.unsent_bytes > UNSENT_BYTES_MAX:
                        self._sent.clear()
                        await self._sent.wait()
                    # only occasionally: rescheduling costs a timer
                    if idle_at - now < 0.75 * SERVED_IDLE_S:
                        idle_at = now + SERVED_IDLE_S
                        idle_timeout.reschedule(idle_at)
        except TimeoutError:
            pass  # idle: the caller opens a new stream when it needs one
        finally:
            self._alarm.stop()
            tasks = [*self._tasks.values(), *([self._sending] if self._sending else [])]
            for task in tasks:
                task.cancel()
            if tasks:
                await asyncio.wait(tasks)
            core.close()

    def _on_cancel(self, event: Cancelled) -> None:
        if event.id in self._tasks:
            self._tasks[event.id].cancel()

    def _late(self) -> float:
        for event in self.core.late(self._loop.time()):
            self._on_cancel(event)
        self._send_on()
        return self.core.until

    def _on_request(self, event: Requested) -> None:
        who = self.caller
        if who.causality is not None:
            who.causality.incoming(event.hlc, who.peer_id)
        try:
            caller = Caller(
                who.peer_id, event.timeout_s, who.causality, who.also, who.tickets, who.ip_group
            )
            found = self.hop(event.request, event.payload, caller)
        except Exception as error:
            self._answer(event.id, *self._refused(error))
            return
        if isinstance(found, tuple):
            self._answer(event.id, *found)
            return
        handler = found  # closed below: a task cancelled before its first step does not do it

        def ended(task: asyncio.Task[None]) -> None:
            handler.close()
            self._tasks.pop(event.id, None)
            self.core.end(event.id)

        task = self._tasks[event.id] = self._loop.create_task(self._wait_for(event.id, handler))
        task.add_done_callback(ended)

    async def _wait_for(self, id: int, handler: Coroutine[Any, Any, ServedAnswer]) -> None:
        try:
            reply, payload = await handler
        except Exception as error:
            reply, payload = self._refused(error)
        del self._tasks[id]  # from here on it must not be cancelled: it may send other replies
        self._answer(id, reply, payload)
        if self._sending is None:
            # Send from this task: waking another one costs more than the rest of a reply.
            self._sending = asyncio.current_task()
            await self._send(math.inf)

    def _refused(self, error: Exception) -> ServedAnswer:
        if not isinstance(error, (P2PNetError, TimeoutError)):
            logger.error("a request of peer %s failed", short(self.caller.peer_id), exc_info=error)
        return vnode_pb2.HopReply(refusal=refusal_for(error)), None

    def _answer(self, id: int, reply: vnode_pb2.HopReply, payload: Buffer | None) -> None:
        causality = self.caller.causality
        hlc = "" if causality is None else causality.outgoing()
        self.core.answer(id, reply, None if payload is None else memoryview(payload), hlc)

    def _send_on(self) -> None:
        if self.core.outbox and self._sending is None:
            self._sending = self._loop.create_task(self._send(math.inf))

    async def _send(self, frames_max: float) -> None:
        """Sends up to `frames_max` frames, including those queued meanwhile."""
        try:
            while frames_max and (frame := self.core.outbox.take()) is not None:
                frames_max -= 1
                await self.write(frame)
                self._sent.set()
        except Exception as error:  # the stream has ended; `run` notices too
            logger.debug("cannot send replies to peer %s: %s", short(self.caller.peer_id), error)
        finally:
            self._sending = None
            self._sent.set()
