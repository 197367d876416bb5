"""Turns handlers into served methods, and their errors into statuses and refusals.

A handler is an `async def`, or an async generator if it streams replies. It takes messages and the
caller, and is independent of gRPC.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, TypeVar, get_args, get_type_hints

import grpc
import grpc.aio
from google.protobuf.message import Message

from p2pnet.base import clock
from p2pnet.base.clock import Causality
from p2pnet.base.keys import parse_message
from p2pnet.base.redaction import redacted
from p2pnet.errors import (
    CancelledByUs,
    ForgedError,
    LocalError,
    MalformedError,
    NotFoundError,
    RefusedError,
    RemoteError,
    ResourceError,
    UsageError,
    VersionError,
)
from p2pnet.net.rpc.channel import (
    STATUS_CHARS_MAX,
)
from p2pnet.net.rpc.free_text import sanitized
from p2pnet.v1 import common_pb2

RequestT = TypeVar("RequestT", bound=Message)

RawRequests = AsyncIterator[bytes]
Write = Callable[[bytes], Awaitable[None]]  # sends one reply

UNARY_S_MAX = 60.0


@dataclass(frozen=True, slots=True)
class Caller:
    """The context of a call.

    Attributes:
        peer_id: authenticated; "" on the control socket and before a session is open.
        timeout_s: how long the call may still take.
        causality: the clock for messages that carry their own timestamps.
        also: additional peer ids whose keys the caller has proven to hold.
        tickets: the tickets that the caller presented (`p2pnet.log.tickets`).
        ip_group: of the address that its connection comes from; "" for calls within the node.
    """

    peer_id: str
    timeout_s: float
    causality: Causality | None = None
    also: tuple[str, ...] = ()
    tickets: tuple[bytes, ...] = ()
    ip_group: str = ""

    @property
    def peer_ids(self) -> tuple[str, ...]:
        """All peer ids that the caller has proven."""
        return (self.peer_id, *self.also)

    @property
    def wall_ms(self) -> int:
        """The current Unix time in ms, against which its tickets expire."""
        return clock.wall_ms()


@dataclass(frozen=True, slots=True)
class Method:
    """One served method. `run` takes raw requests, the caller, and a function for replies."""

    run: Callable[[RawRequests, Caller, Write], Awaitable[bytes | None]]
    is_unary: bool
    timeout_s: float
    is_limited: bool = False  # in bandwidth, which rules out the local transport


Handler = Callable[[Any, Caller], Any]


def method_for(handler: Handler, *, timeout_s: float = UNARY_S_MAX) -> Method:
    """Builds a method from a handler's type annotations.

    The basic form is `async def handler(request: A, caller: Caller) -> B`. With AsyncIterator[A]
    the client streams requests, and a handler that yields streams replies. If B has a `refusal`
    field, a RefusedError with a code is sent as the last reply.
    """
    request_type, _, reply_class = _types_of(getattr(handler, "__func__", handler)).values()
    streams_requests, streams_replies = bool(get_args(request_type)), bool(get_args(reply_class))
    request_type, reply_class = (
        (get_args(hint) or (hint,))[0] for hint in (request_type, reply_class)
    )

    async def answer(given: object, caller: Caller, write: Write) -> bytes | None:
        if not streams_replies:
            return _dump(await handler(given, caller), reply_class)
        async with aclosing(handler(given, caller)) as replies:
            async for reply in replies:
                await write(_dump(reply, reply_class))
        return None

    async def run(requests: RawRequests, caller: Caller, write: Write) -> bytes | None:
        try:
            if streams_requests:
                async with aclosing(_each(request_type, requests)) as given:
                    last = await answer(given, caller, write)
            else:
                last = await answer(await _only(request_type, requests), caller, write)
        except RefusedError as error:
            if not error.code or "refusal" not in reply_class.DESCRIPTOR.fields_by_name:
                raise
            last = reply_class(refusal=refusal_for(error)).SerializeToString()
        if last is None or not (streams_requests or streams_replies):
            return last
        await write(last)
        return None

    return Method(run, not (streams_requests or streams_replies), timeout_s)


def served(*handlers: Handler, timeout_s: float = UNARY_S_MAX) -> dict[str, Method]:
    """Builds methods named after their handlers: `_where_is` serves WhereIs."""
    by_name = {"".join(map(str.capitalize, h.__name__.split("_"))): h for h in handlers}
    return {name: method_for(handler, timeout_s=timeout_s) for name, handler in by_name.items()}


_types_of = lru_cache(maxsize=256)(get_type_hints)  # simulations create thousands of servers


def refusal_of(error: Exception) -> tuple[grpc.StatusCode, str]:
    """The gRPC status for a handler's error.

    Unexpected exceptions become INTERNAL, with only their type. A refusal that the caller's
    program should act on belongs in the reply's `Refusal`; a status only has a text.
    """
    for kind, code in _STATUS_OF:
        if isinstance(error, kind):
            return code, (str(error) or "timed out")[:STATUS_CHARS_MAX]
    advice = "see the log of the node that was called"
    if isinstance(error, ImportError):
        advice = "the node that was called cannot load a library, and its owner must restart it"
    return grpc.StatusCode.INTERNAL, f"internal error ({type(error).__name__}): {advice}"


def refusal_for(error: Exception) -> common_pb2.Refusal:
    """The refusal that reports a handler's exception to the caller, in a reply."""
    code: common_pb2.RefusalCode | int = common_pb2.REFUSAL_CODE_FAILED
    term, host = 0, ""
    if isinstance(error, TimeoutError):
        code = common_pb2.REFUSAL_CODE_BUSY
    elif isinstance(error, MalformedError):
        code = common_pb2.REFUSAL_CODE_BAD_REQUEST
    elif isinstance(error, RefusedError):
        code, term, host = error.code or code, error.epoch, error.host
    return common_pb2.Refusal(
        code=common_pb2.RefusalCode.Name(code),
        detail=redacted(refusal_of(error)[1]),
        term=term,
        host=host,
    )


# The first match counts. UNAVAILABLE and DEADLINE_EXCEEDED would tell the caller that
# this node cannot be reached, so they are not used for errors of handlers.
_STATUS_OF: tuple[tuple[type[Exception], grpc.StatusCode], ...] = (
    (VersionError, grpc.StatusCode.FAILED_PRECONDITION),
    (RefusedError, grpc.StatusCode.PERMISSION_DENIED),
    (MalformedError, grpc.StatusCode.INVALID_ARGUMENT),
    (ForgedError, grpc.StatusCode.PERMISSION_DENIED),
    (RemoteError, grpc.StatusCode.ABORTED),
    (NotFoundError, grpc.StatusCode.NOT_FOUND),
    (UsageError, grpc.StatusCode.INVALID_ARGUMENT),
    (ResourceError, grpc.StatusCode.RESOURCE_EXHAUSTED),
    (CancelledByUs, grpc.StatusCode.UNAVAILABLE),  # true: this node is shutting down
    (LocalError, grpc.StatusCode.INTERNAL),
    (TimeoutError, grpc.StatusCode.ABORTED),
)


async def _each(
    message_type: type[RequestT], requests: RawRequests
) -> AsyncGenerator[RequestT, None]:
    async for request in requests:
        yield sanitized(parse_message(message_type, request))


async def _only(message_type: type[RequestT], requests: RawRequests) -> RequestT:
    async for request in requests:
        return sanitized(parse_message(message_type, request))
    raise MalformedError("a call without a request")


def _dump(reply: Message, reply_type: type[Message]) -> bytes:
    if not isinstance(reply, reply_type):
        raise TypeError(f"a handler returned {type(reply).__name__}, not {reply_type.__name__}")
    return sanitized(reply).SerializeToString()
