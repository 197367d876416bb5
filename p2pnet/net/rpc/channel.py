"""Calls over one gRPC channel, with gRPC's errors converted to ours.

Runs on the asyncio loop. Replies are parsed here and not by gRPC, so that invalid bytes
count as the peer's fault.
"""

from __future__ import annotations

import asyncio
import ipaddress
import re
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import KW_ONLY, dataclass
from functools import cache
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

import grpc
import grpc.aio
from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from p2pnet.base.clock import Causality
from p2pnet.base.driver import loop_time
from p2pnet.base.keys import parse_message
from p2pnet.base.text import printable
from p2pnet.errors import (
    CancelledByUs,
    LocalError,
    MalformedError,
    NotFoundError,
    P2PNetError,
    RefusedError,
    RemoteError,
    ResourceError,
    UnreachableError,
    UsageError,
    VersionError,
)
from p2pnet.net.rpc.free_text import sanitized
from p2pnet.net.traffic import ByteCounter
from p2pnet.v1 import Asks

if TYPE_CHECKING:
    from p2pnet.net.rpc.local import LocalSocket, Offer

M = TypeVar("M", bound=Message)
T = TypeVar("T")
Metadata = tuple[tuple[str, str | bytes], ...]

OPEN_METADATA = "p2pnet-open"  # sent by a server as soon as it accepts a stream
HLC_METADATA = "p2pnet-hlc"  # the sender's timestamp: with each call, reply and error
LOCAL_METADATA = "p2pnet-local-bin"  # an offer of the local transport, and its acceptance
LOCAL_METHOD = "VNode/Hops"  # the method that may use it
GRPC_BYTES_MAX = 64 << 20
STATUS_CHARS_MAX = 500
TARGET_CHARS_MAX = 255
KEEPALIVE_S = 10.0  # a peer that is silent for this long gets a ping ...
KEEPALIVE_WAIT_S = 10.0  # ... and has this long to answer, including queues on a slow link

# Shared by both ends of every connection.
COMMON_OPTIONS: tuple[tuple[str, Any], ...] = (
    ("grpc.max_receive_message_length", GRPC_BYTES_MAX),
    ("grpc.max_send_message_length", GRPC_BYTES_MAX),
    ("grpc.keepalive_time_ms", int(KEEPALIVE_S * 1000)),
    ("grpc.keepalive_timeout_ms", int(KEEPALIVE_WAIT_S * 1000)),
    # Measured: without it a silent peer goes unnoticed for a minute, this option's default.
    ("grpc.http2.ping_timeout_ms", int(KEEPALIVE_WAIT_S * 1000)),
    ("grpc.http2.max_pings_without_data", 0),
)
CHANNEL_OPTIONS: tuple[tuple[str, Any], ...] = (
    *COMMON_OPTIONS,
    # By default channels to one target share a connection and its backoff.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),  # $http_proxy is not meant for peers
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.enable_retries", 0),  # not every call may be repeated: callers decide
)


class NoSessionError(RefusedError):
    """The peer does not know our session, or no longer. It did not execute the call."""


class Stream(Generic[M]):
    """A bidirectional streaming call. See `Channel.stream`.

    Every method raises like `Channel.call`. After an error, timeout or cancellation, the stream is
    closed.

    Attributes:
        sends, received: awaited with a message's size before sending or after receiving it;
            see `Bandwidth`.
    """

    sends: Callable[[int], Awaitable[None]] | None = None
    received: Callable[[int], Awaitable[None]] | None = None

    def __init__(
        self, call: grpc.aio.StreamStreamCall[bytes, bytes], reply_type: type[M], channel: Channel
    ) -> None:
        self._call = call
        self._reply_type = reply_type
        self._channel = channel
        # The call's final status, from the peer or from gRPC's core.
        self._end: grpc.aio.AioRpcError | None = None
        self._local: LocalSocket | None = None
        call.add_done_callback(self._note_end)

    def use(self, local: LocalSocket) -> None:
        """Moves the messages to the local transport, for as long as the call lasts."""
        self._local = local
        self._call.add_done_callback(lambda _: local.shut_down())

    async def write(self, message: Message) -> None:
        """Sends one message, waiting for flow control if necessary."""
        await self.write_raw(sanitized(message).SerializeToString())

    async def write_raw(self, message: bytes) -> None:
        """Like `write`, for an already serialised message."""
        if self.sends is not None:
            await self.sends(len(message))
        await self._channel.guard(self._written(message))

    async def done_writing(self) -> None:
        """Ends our side of the stream; replies may still come."""
        if self._local is not None:
            self._local.shut_down(socket.SHUT_WR)
        await self._channel.guard(self._call.done_writing())

    async def read(self, *, timeout_s: float | None = None) -> M | None:
        """The next message; None when the peer has ended the stream without an error."""
        try:
            async with asyncio.timeout(timeout_s):
                reply = await self._channel.guard(self._next())
                if not isinstance(reply, bytes):  # EOF
                    trailing = await self._channel.guard(self._call.trailing_metadata())
                    self._channel.advance_clock(trailing)
                    return None
        except TimeoutError:
            self._channel.lost = True
            raise UnreachableError(f"{self._channel.who} sent nothing in time") from None
        return sanitized(parse_message(self._reply_type, reply))

    async def read_raw(self) -> bytes | None:
        """Like `read`, but returns the serialised message and has no timeout."""
        reply = await self._channel.guard(self._next())
        return reply if isinstance(reply, bytes) else None

    @property
    def surpassed(self) -> bool:
        """Whether a new stream to the same peer would take a better route."""
        return self._channel.surpassed

    def stamp(self) -> str:
        """The next timestamp, for a message that carries its own; "" without a clock."""
        causality = self._channel.causality
        return "" if causality is None else causality.outgoing()

    def advance_clock(self, hlc: str) -> None:
        """Advances the clock past a message's timestamp."""
        if self._channel.causality is not None:
            self._channel.causality.incoming(hlc, self._channel.peer_id)

    def cancel(self) -> None:
        """Ends the stream on both sides; no effect if it has ended."""
        self._call.cancel()
        if self._local is not None:
            self._local.close()

    async def __aiter__(self) -> AsyncIterator[M]:
        while (reply := await self.read()) is not None:
            yield reply

    async def _written(self, message: bytes) -> None:
        if self._local is not None:
            try:
                return await self._local.write(message)
            except OSError:  # `read` reports the call's status
                raise UnreachableError(f"the stream to {self._channel.who} has ended") from None
        self._channel.counter.message_sent(message)
        try:
            await self._call.write(message)
        except grpc.aio.AioRpcError as error:
            await self._raise_reason(error)
            raise asyncio.InvalidStateError from None  # gRPC raises this for all later writes too

    async def _next(self) -> object:
        if self._local is not None and (message := await self._local.read()) is not None:
            return message
        try:
            reply = await self._call.read()
        except grpc.aio.AioRpcError as error:
            await self._raise_reason(error)
            return grpc.aio.EOF
        if isinstance(reply, bytes):
            self._channel.counter.message_received(reply)
            if self.received is not None:
                await self.received(len(reply))
        return reply

    async def _raise_reason(self, error: grpc.aio.AioRpcError) -> None:
        """Raises the error with which the call ended, unless it ended normally.

        If a message is in flight when the call ends, gRPC may replace the peer's status with "not
        sent", or the other way round, without another callback. So this polls for the peer's
        status.
        """
        if error.details() == _UNSENT:
            until = loop_time() + _REASON_S
            while self._end is None and loop_time() < until:
                await asyncio.sleep(0.001)
                self._note_end(self._call)
            error = self._end or error
        if error.code() is not grpc.StatusCode.OK:
            raise error

    def _note_end(self, call: grpc.aio.StreamStreamCall[bytes, bytes]) -> None:
        """Records the call's status. gRPC has just set it, so reading it does not block."""
        details = _run_sync(call.details())
        if details != _UNSENT and self._end is None:
            trailing = _run_sync(call.trailing_metadata())
            self._end = grpc.aio.AioRpcError(
                _run_sync(call.code()), grpc.aio.Metadata(), trailing, details=details
            )


@dataclass(eq=False)
class Channel:
    """Calls to one server.

    Args:
        who: the server's name in error messages.
        local: whether it is this user's own node.
        causality: the clock for the timestamps of calls and replies; None for clients.
        peer_id: the server's, for its timestamps.

    Attributes:
        target: the "host:port" that was dialled; "" for a relay's or a punched route.
        counter: where its messages are counted.
    """

    channel: grpc.aio.Channel
    who: str
    _: KW_ONLY
    local: bool = False
    causality: Causality | None = None
    peer_id: str = ""

    def __post_init__(self) -> None:
        self.lost = False  # a call could not reach the server, or timed out
        self.surpassed = False  # a better connection to the server exists
        self.target = ""
        self.counter = ByteCounter()

    async def call(
        self,
        method: str,
        request: Message,
        reply_type: type[M],
        *,
        timeout_s: float,
        metadata: Metadata = (),
    ) -> M:
        """One request, one reply. `method` is "Service/Method" of package p2pnet.v1.

        Raises:
            UnreachableError: no answer within `timeout_s`.
            VersionError, RefusedError: the peer refused; includes NoSessionError.
            MalformedError: the reply is not a message of that type.
            CancelledByUs: the channel was closed meanwhile.
            UsageError, NotFoundError, ResourceError: only from this user's own node.
        """
        await self._prepare()
        unary: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]
        unary = self.channel.unary_unary(_path(method))
        data = sanitized(request).SerializeToString()
        stamped = self._stamped(metadata)
        call = self._started(lambda: unary(data, timeout=timeout_s, metadata=stamped))
        self.counter.message_sent(data)
        reply = await self.guard(call)
        self.counter.message_received(reply)
        if self.causality is not None:
            self.advance_clock(await self.guard(call.trailing_metadata()))
        return sanitized(parse_message(reply_type, reply))

    async def open(
        self,
        method: str,
        reply_type: type[M],
        *,
        timeout_s: float,
        metadata: Metadata = (),
        offer: Offer | None = None,
    ) -> Stream[M]:
        """Opens a stream, for methods that stream requests, replies or both.

        Returns once the server has accepted the caller. For a single request, write it, then
        call `done_writing`; for a single reply, `read` it. Cancel the stream at the end.
        With an `offer`, the server may choose the local transport. Raises as `call` does.
        """
        await self._prepare()
        if offer is not None:
            metadata = (*metadata, (LOCAL_METADATA, offer.metadata))
        open_stream: grpc.aio.StreamStreamMultiCallable[bytes, bytes]
        open_stream = self.channel.stream_stream(_path(method))
        stamped = self._stamped(metadata)
        call = self._started(lambda: open_stream(timeout=timeout_s, metadata=stamped))
        stream = Stream(call, reply_type, self)
        try:
            metadata_back = await self.guard(call.initial_metadata())
            if metadata_back.get(OPEN_METADATA) is None:
                await stream.read()  # raises, with the reason
                raise MalformedError(f"{self.who} ended a stream without accepting it")
            self.advance_clock(metadata_back)
            if offer is not None and metadata_back.get(LOCAL_METADATA) is not None:
                stream.use(offer.accept())
        except BaseException:
            stream.cancel()
            raise
        return stream

    @asynccontextmanager
    async def stream(
        self, method: str, reply_type: type[M], *, timeout_s: float, metadata: Metadata = ()
    ) -> AsyncIterator[Stream[M]]:
        """Like `open`, as an async context manager."""
        stream = await self.open(method, reply_type, timeout_s=timeout_s, metadata=metadata)
        try:
            yield stream
        finally:
            stream.cancel()

    async def close(self) -> None:
        """Closes the connection; calls in progress raise CancelledByUs."""
        await self.channel.close()

    async def until_broken(self) -> None:
        """Waits until the connection is lost. gRPC may open another one afterwards."""
        while (state := self.channel.get_state()) is grpc.ChannelConnectivity.READY:
            await self.channel.wait_for_state_change(state)

    async def guard(self, awaitable: Awaitable[T]) -> T:
        """Awaits a result of gRPC and converts its errors to ours."""
        try:
            return await awaitable
        except grpc.aio.AioRpcError as error:
            raise self._error_of(error) from None
        except (grpc.aio.UsageError, grpc.aio.InternalError, asyncio.InvalidStateError):
            raise CancelledByUs(_CLOSED) from None
        except asyncio.CancelledError:
            # gRPC raises this when its channel is closed, and when our task is cancelled.
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            raise CancelledByUs(_CLOSED) from None

    async def _prepare(self) -> None:
        """Runs before each call; for subclasses."""

    def _started(self, start: Callable[[], T]) -> T:
        try:
            return start()
        except grpc.aio.UsageError:
            raise CancelledByUs(_CLOSED) from None

    def advance_clock(self, metadata: grpc.aio.Metadata | None) -> None:
        """Advances the clock past an answer's timestamp, if it has one."""
        if self.causality is not None and metadata is not None:
            self.causality.incoming(metadata.get(HLC_METADATA), self.peer_id)

    def _stamped(self, metadata: Metadata) -> Metadata:
        if self.causality is None:
            return metadata
        return (*metadata, (HLC_METADATA, self.causality.outgoing()))

    def _error_of(self, error: grpc.aio.AioRpcError) -> P2PNetError:
        self.advance_clock(error.trailing_metadata())
        detail = printable((error.details() or "")[:STATUS_CHARS_MAX])
        code = error.code()
        if self.local and (own := _LOCAL_ERRORS.get(code)) is not None:
            return own(detail)
        self.lost |= code in _LOST
        match code:
            case grpc.StatusCode.UNAVAILABLE if "CERTIFICATE_VERIFY_FAILED" in detail:
                return UnreachableError(
                    f"another node answers at {self.who}'s address: "
                    "its certificate is not the one in its member record"
                )
            case grpc.StatusCode.UNAVAILABLE:
                # "failed to connect to all addresses; last error: UNKNOWN: ipv4:...: ...: why"
                why = detail.rpartition(": ")[2] if "last error: " in detail else detail
                return UnreachableError(f"cannot reach {self.who}: {why}")
            case grpc.StatusCode.DEADLINE_EXCEEDED:
                return UnreachableError(f"{self.who} did not answer in time")
            case grpc.StatusCode.CANCELLED:
                return UnreachableError(f"{self.who} cancelled the call")
            case grpc.StatusCode.FAILED_PRECONDITION:
                return VersionError(f"{self.who}: {detail}")
            case grpc.StatusCode.UNAUTHENTICATED:
                return NoSessionError(f"{self.who} refused: {detail}")
        return RefusedError(f"{self.who} refused: {detail or code.name}")


# Only for the local node's control socket: a peer must not make us raise these.
_LOCAL_ERRORS: dict[grpc.StatusCode, Callable[[str], P2PNetError]] = {
    grpc.StatusCode.NOT_FOUND: NotFoundError,
    grpc.StatusCode.INVALID_ARGUMENT: UsageError,
    grpc.StatusCode.RESOURCE_EXHAUSTED: ResourceError,
    grpc.StatusCode.INTERNAL: LocalError,
    grpc.StatusCode.ABORTED: RemoteError,  # from a peer that the node asked for us
}
_LOST = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
_CLOSED = "this side closed the connection"
_UNSENT = "Internal error from Core"  # gRPC's details for a call whose last message was not sent
_REASON_S = 5.0  # how long to wait for the peer's status after that


def target_uri(target: str) -> str:
    """gRPC's URI for a "host:port" from a peer's member record.

    Only IP addresses and DNS names are allowed, because gRPC would also accept "unix:..." and load
    resolvers.

    Raises:
        MalformedError: the target is anything else.
    """
    match = re.fullmatch(r"(?:\[([0-9a-fA-F:.]+)\]|([A-Za-z0-9.-]+)):([0-9]{1,5})", target)
    if match is None or len(target) > TARGET_CHARS_MAX or not 0 < int(match[3]) < 65536:
        raise MalformedError(f"{printable(target[:STATUS_CHARS_MAX])!r} is not host:port")
    try:
        version = ipaddress.ip_address(match[1] or match[2]).version
    except ValueError:
        if match[1]:
            raise MalformedError(f"{target!r} is not host:port") from None
        return f"dns:{target}"
    return f"ipv{version}:{target}"


@cache
def _method(request: Descriptor) -> tuple[str, type[Message]]:
    (found,) = (
        (f"{service.name}/{method.name}", GetMessageClass(method.output_type))
        for service in request.file.services_by_name.values()
        for method in service.methods
        if method.input_type is request
    )
    return found


def method_of(request: Asks[M]) -> tuple[str, type[M]]:
    """The method that takes this type of request, as "Service/Method", and its reply type."""
    return cast(tuple[str, type[M]], _method(request.DESCRIPTOR))


def _run_sync(ready: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that never suspends, and returns its result."""
    try:
        ready.send(None)
    except StopIteration as done:
        found: T = done.value
        return found
    ready.close()
    raise AssertionError("the coroutine suspended")


def _path(method: str) -> str:
    return f"/p2pnet.v1.{method}"
