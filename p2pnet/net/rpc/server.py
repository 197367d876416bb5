"""The gRPC server: authenticates callers, limits their calls, and runs the `methods`.

With a certificate the server uses TLS and requires a session (see `authentication`). Without one it
serves the control socket, which is only for this user. It may be created on any thread; `start`,
`stop` and all handlers run on the asyncio loop.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import grpc.aio

from p2pnet.base import clock
from p2pnet.base.clock import Causality
from p2pnet.base.core import add_count
from p2pnet.base.redaction import redacted
from p2pnet.errors import (
    RefusedError,
    ResourceError,
    UnreachableError,
)
from p2pnet.net.allowlist import Admits, Refuses, admit_all
from p2pnet.net.identity import ServerCertificate
from p2pnet.net.origins import observed_group
from p2pnet.net.rpc import control_socket, local
from p2pnet.net.rpc.authentication import (
    PROTOCOL_VERSIONS,
    SECRET_BYTES,
    SESSION_METADATA,
    Session,
    SessionTable,
)
from p2pnet.net.rpc.channel import (
    COMMON_OPTIONS,
    HLC_METADATA,
    KEEPALIVE_S,
    LOCAL_METADATA,
    LOCAL_METHOD,
    OPEN_METADATA,
)
from p2pnet.net.rpc.connection_gate import UNSCANNED_MAX, ConnectionGate, DescriptorGate
from p2pnet.net.rpc.methods import Caller, Method, RawRequests, Write, method_for, refusal_of
from p2pnet.net.rpc.proxy_gate import LOOPBACK, ProxyGate
from p2pnet.net.rpc.throttle import CallThrottle
from p2pnet.net.traffic import GRPC, GRPC_CONNECTION_BYTES, ByteCounter
from p2pnet.platforms import sockets
from p2pnet.v1 import session_pb2

if TYPE_CHECKING:
    from p2pnet.net.rpc.local import LocalSocket

Context = grpc.aio.ServicerContext[bytes, bytes]

logger = logging.getLogger(__name__)

SERVED_CALLS_MAX = 4096  # in progress, over all callers
CALLS_PER_PEER_MAX = 1024
_ANY_HOST = {"0.0.0.0", "[::]"}

_OPTIONS = (
    *COMMON_OPTIONS,
    ("grpc.so_reuseport", 0),  # by default a second server silently shares the port
    ("grpc.max_concurrent_streams", CALLS_PER_PEER_MAX),
    ("grpc.max_allowed_incoming_connections", UNSCANNED_MAX),
    ("grpc.server_handshake_timeout_ms", 10_000),
    ("grpc.max_connection_idle_ms", 600_000),
    ("grpc.http2.min_ping_interval_without_data_ms", int(KEEPALIVE_S * 500)),
)


class RpcServer:
    """Serves the methods that are added to it."""

    def __init__(
        self,
        certificate: ServerCertificate | None = None,
        *,
        versions: tuple[int, int] = PROTOCOL_VERSIONS,
        causality: Causality | None = None,
        admits: Admits = admit_all,
        refuses: Refuses | None = None,
        peer_id: str = "",
    ) -> None:
        """For `admits` and `refuses`, see `SessionTable`. Expelled callers' streams end.

        A caller that proves `peer_id` is this node's own user, whose traffic is not counted.
        """
        self._certificate = certificate
        self._dispatcher = _Dispatcher(causality, peer_id)
        if certificate is not None:
            self._dispatcher.sessions = SessionTable(
                certificate.digest, versions, admits=admits, refuses=refuses
            )
            self.add("Session", _session_service(self._dispatcher.sessions))
        self._server: grpc.aio.Server | None = None
        self._watching: asyncio.Task[None] | None = None

    def add(self, service: str, methods: Mapping[str, Method]) -> None:
        """Serves `methods` (by name) of the service of that name in package p2pnet.v1."""
        for name, method in methods.items():
            self._dispatcher.methods[f"/p2pnet.v1.{service}/{name}"] = method

    async def start(self, address: str, *other_hosts: str) -> str:
        """Listens on "host:port" and returns it, with the real port for port 0.

        Args:
            other_hosts: where it also listens, on the same port.

        Raises:
            ResourceError: the port is taken, or this is not an address of this machine.
        """
        if self._certificate is None:
            raise ValueError("a server on a network needs a certificate")
        pair = (self._certificate.key_pem, self._certificate.cert_pem)
        credentials = grpc.ssl_server_credentials([pair])
        hosts = (address.rpartition(":")[0], *other_hosts)
        server = self._make()
        gate: ConnectionGate
        try:
            if sockets.can_list_descriptors():
                port = server.add_secure_port(address, credentials)
                for host in other_hosts:
                    if {host, address.rpartition(":")[0]} <= _ANY_HOST:
                        continue  # to gRPC, either wildcard means all IPv4 and IPv6 addresses
                    address = f"{host}:{port}"
                    server.add_secure_port(address, credentials)
                gate = DescriptorGate(port)
            else:
                inner_port = server.add_secure_port(f"{LOOPBACK}:0", credentials)
                gate = ProxyGate(hosts, int(address.rpartition(":")[2]), inner_port)
                port = gate.port
        except (RuntimeError, OSError):
            raise ResourceError(
                f"cannot listen on {address}: the port is taken, or this is not an address of "
                "this machine; choose another, or port 0 for a free port"
            ) from None
        await server.start()
        self._dispatcher.addresses = {f"{host}:{port}" for host in hosts}
        self._dispatcher.gate = gate
        self._watching = asyncio.create_task(gate.run())
        return f"{address.rpartition(':')[0]}:{port}"

    async def start_control(self, path: Path) -> None:
        """Listens on the control socket, whose directory should be private to this user.

        Replaces a dead process's socket.

        Raises:
            ResourceError: the socket cannot be created.
        """
        if self._certificate is not None:
            raise ValueError("a server with a certificate serves networks, not the user")
        server = self._make()
        control_socket.bind(server, path)
        await server.start()

    async def stop(self, grace_s: float = 1.0) -> None:
        """Accepts no more calls, waits up to `grace_s` for those in progress, then cancels them."""
        try:
            if self._server is not None:
                await self._server.stop(grace_s)
        finally:
            if self._watching is not None:  # last, as the calls may pass through the gate
                self._watching.cancel()
                await asyncio.wait([self._watching])

    def _make(self) -> grpc.aio.Server:
        if self._server is not None:
            raise RuntimeError("a server listens once")
        self._server = grpc.aio.server(
            handlers=(self._dispatcher,), options=_OPTIONS, maximum_concurrent_rpcs=SERVED_CALLS_MAX
        )
        return self._server


class _Dispatcher(grpc.GenericRpcHandler):
    """Authenticates the caller, then finds the method.

    Callers without a session are refused before their request is read.
    """

    def __init__(self, causality: Causality | None, me: str) -> None:
        self._causality, self._me = causality, me
        self.methods: dict[str, Method] = {}
        self.sessions: SessionTable | None = None
        self._calls: dict[str, int] = {}  # in progress, by peer
        self._throttle = CallThrottle()
        self.gate: ConnectionGate | None = None
        self.addresses: set[str] = set()  # where the server listens

    def service(
        self, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Called by gRPC for each call; None: no such method."""
        path = str(handler_call_details.method)
        who: Session | None = _ANONYMOUS
        offer: object = None
        if self.sessions is not None and path not in _OPEN_TO_ALL:
            metadata = dict(handler_call_details.invocation_metadata or ())
            token = metadata.get(SESSION_METADATA)
            who = self.sessions.get(token, clock.now()) if isinstance(token, bytes) else None
            offer = metadata.get(LOCAL_METADATA) if path == _LOCAL_PATH else None
            if who is not None and self._causality is not None:
                self._causality.incoming(metadata.get(HLC_METADATA), who.peer_ids[0])
        if who is None:
            # All kinds of call look alike on the wire; this handler reads nothing.
            return grpc.stream_stream_rpc_method_handler(_refuse_unauthenticated)
        method = self.methods.get(path)
        return None if method is None else self._handler(method, who, offer)

    def _handler(
        self, method: Method, who: Session, offer: object
    ) -> grpc.RpcMethodHandler[Any, Any]:
        is_remote = self.sessions is not None and not (self._me and self._me in who.peer_ids)
        counter = GRPC if is_remote else ByteCounter()

        async def write(context: Context, reply: bytes) -> None:
            counter.message_sent(reply)
            await context.write(reply)

        async def answer_one(request: bytes, context: Context) -> bytes | None:
            counter.message_received(request)
            send = partial(write, context)
            with _cancelled_if_caller_gone():
                reply = await self._answer(method, who, _single(request), send, context)
            if reply is not None:
                counter.message_sent(reply)
            return reply

        async def answer_stream(requests: RawRequests, context: Context) -> None:
            with _cancelled_if_caller_gone():
                await accept_and_answer(requests, context)

        async def accept_and_answer(requests: RawRequests, context: Context) -> None:
            accepted = ((OPEN_METADATA, "1"), *self._stamp())
            if method.is_limited or (local := self._connect(offer)) is None:
                await context.send_initial_metadata(accepted)
                requests = self._while_admitted(who, requests, counter)
                await self._answer(method, who, requests, partial(write, context), context)
                return
            with closing(local):
                await context.send_initial_metadata((*accepted, (LOCAL_METADATA, b"1")))
                requests = self._while_admitted(who, local, ByteCounter())
                await self._answer(method, who, requests, local.write, context)

        if method.is_unary:
            return grpc.unary_unary_rpc_method_handler(answer_one)
        return grpc.stream_stream_rpc_method_handler(answer_stream)

    def _connect(self, offer: object) -> LocalSocket | None:
        """Takes up an offer of the local transport, if the caller has made one and is local."""
        if self.sessions is None or not isinstance(offer, bytes):
            return None

        return local.connect(offer, self.addresses, self.sessions.certificate_digest)

    async def _while_admitted(
        self, who: Session, requests: RawRequests, counter: ByteCounter
    ) -> AsyncIterator[bytes]:
        async for request in requests:
            counter.message_received(request)
            self._check_admitted(who)
            yield request

    def _check_admitted(self, who: Session) -> None:
        """Raises RefusedError, which ends the stream, if the caller is no longer admitted."""
        if self.sessions is not None and not self.sessions.is_admitted(who.peer_ids):
            raise RefusedError("the caller is no longer a member of this closed swarm")

    async def _answer(
        self, method: Method, who: Session, requests: RawRequests, send: Write, context: Context
    ) -> bytes | None:
        peer_id, *also = who.peer_ids

        async def write(reply: bytes) -> None:
            self._check_admitted(who)
            try:
                await send(reply)
            except (grpc.aio.InternalError, OSError):  # the latter from the local transport
                raise UnreachableError("the caller has gone") from None

        left_s = context.time_remaining()
        timeout_s = method.timeout_s if left_s is None else min(left_s, method.timeout_s)
        wait_s, group = 0.0, ""
        if peer_id and self.gate is not None:  # not for the control socket or session setup
            if not (origin := self.gate.proven(context.peer())):
                await context.abort(grpc.StatusCode.UNAVAILABLE, "the connection has ended")
            group = observed_group(origin)
            wait_s = self._throttle.wait_s(peer_id, clock.now())
        try:
            with self._counted(peer_id):
                async with asyncio.timeout(timeout_s):
                    caller = Caller(
                        peer_id, timeout_s, self._causality, tuple(also), who.tickets, group
                    )
                    if wait_s:
                        await asyncio.sleep(wait_s)
                    reply = await method.run(requests, caller, write)
            context.set_trailing_metadata(self._stamp())
            return reply
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise  # the caller is gone, or this node is shutting down
            # Something that the handler awaited was cancelled. gRPC would not send a status,
            # and the caller would wait until its deadline.
            code, detail = grpc.StatusCode.ABORTED, "an operation that the call needs was cancelled"
        except Exception as error:
            code, detail = refusal_of(error)
            if code is grpc.StatusCode.INTERNAL:
                logger.exception("a handler failed, called by %s", peer_id or "this user")
        is_for_user = self.sessions is None  # on the control socket
        await context.abort(code, detail if is_for_user else redacted(detail), self._stamp())

    def _stamp(self) -> tuple[tuple[str, str], ...]:
        """An answer's timestamp, which must follow everything that the handler did."""
        return () if self._causality is None else ((HLC_METADATA, self._causality.outgoing()),)

    @contextmanager
    def _counted(self, peer_id: str) -> Iterator[None]:
        calls = self._calls.get(peer_id, 0)
        if calls >= CALLS_PER_PEER_MAX:
            raise ResourceError(f"{calls} of your calls are in progress: wait until some are done")
        self._calls[peer_id] = calls + 1
        try:
            yield
        finally:
            add_count(self._calls, peer_id, -1)


_ANONYMOUS = Session(("",))  # on the control socket, and while a session is opened
_LOCAL_PATH = f"/p2pnet.v1.{LOCAL_METHOD}"
_OPEN_TO_ALL = ("/p2pnet.v1.Session/Challenge", "/p2pnet.v1.Session/Open")


def _session_service(sessions: SessionTable) -> dict[str, Method]:
    async def challenge(
        request: session_pb2.ChallengeRequest, caller: Caller
    ) -> session_pb2.ChallengeReply:
        GRPC.both_ways(GRPC_CONNECTION_BYTES)
        return sessions.challenge(request, clock.now(), secrets.token_bytes(SECRET_BYTES))

    async def open_session(
        request: session_pb2.OpenRequest, caller: Caller
    ) -> session_pb2.OpenReply:
        return sessions.open(request, clock.now(), secrets.token_bytes(SECRET_BYTES))

    return {"Challenge": method_for(challenge), "Open": method_for(open_session)}


@contextmanager
def _cancelled_if_caller_gone() -> Iterator[None]:
    """Ends a call quietly if its metadata or status cannot be sent any more.

    gRPC cancels the handler of a call that was cancelled or has expired. A busy node may send
    before it learns of that, which raises ExecuteBatchError, a private kind of InternalError.
    """
    try:
        yield
    except grpc.aio.InternalError:
        raise asyncio.CancelledError from None


async def _refuse_unauthenticated(requests: RawRequests, context: Context) -> None:
    with _cancelled_if_caller_gone():
        await context.abort(
            grpc.StatusCode.UNAUTHENTICATED,
            "no session: authenticate with Session.Challenge and Session.Open first",
        )


async def _single(request: bytes) -> AsyncIterator[bytes]:
    yield request
