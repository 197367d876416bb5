"""Calls between simulated machines, with hooks by which tests delay, drop or duplicate them."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Self, TypeVar

from google.protobuf.message import Message

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair, sha256
from p2pnet.errors import P2PNetError, UnreachableError
from p2pnet.hops.frames import Buffer, Request
from p2pnet.hops.hops_shell import Answer
from p2pnet.net.multiaddr import ip_group
from p2pnet.net.rpc.dialer import PeerContact
from p2pnet.net.rpc.methods import Caller
from p2pnet.testing.environment.event_loop import running
from p2pnet.testing.environment.world import Machine
from p2pnet.testing.nodes.pnode import contact_of
from p2pnet.testing.nodes.rpc import Dialer, MessageStream

__all__ = ["contact_of"]

M = TypeVar("M", bound=Message)
T = TypeVar("T")

LATENCY_S = 0.001  # a message's minimum latency


@dataclass(frozen=True)
class PendingCall:
    """A call in flight. `source` and `to` are peer ids; a stream's `request` is None.

    A hop's method is "VNode/" plus Train, Forward, Collect, Follow or Decided, although gRPC
    carries them all on one stream. Only hops have a payload.
    """

    source: str
    to: str
    method: str
    request: Any
    payload: bytes | None = None


Hook = Callable[[PendingCall], Awaitable[None] | None]


def keypair_of(name: str) -> KeyPair:
    """A deterministic key pair for a name."""
    return KeyPair.from_seed(sha256(name.encode()))


class Wire:
    """Intercepts all calls in a test's world. Needs virtual time.

    Attributes:
        sent_calls: every call so far.
        before, after: hooks that run before a call is sent, and before its reply is delivered.
            They may kill, freeze, wait, or raise UnreachableError to lose the message.
        latency_s: a call's additional latency.
        also, tickets: the further keys and the tickets that callers present, by peer id.
        copies: how often a call is delivered; the first reply counts.
    """

    nodes: Mapping[str, Any]  # by peer id

    def __init__(self) -> None:
        self.loop = running()
        self.world = self.loop.machine.world
        self.sent_calls: list[PendingCall] = []
        self.before: list[Hook] = []
        self.after: list[Hook] = []
        self.latency_s: Callable[[PendingCall], float] = lambda call: 0.0
        self.copies: Callable[[PendingCall], int] = lambda call: 1
        self.also: dict[str, tuple[str, ...]] = {}
        self.tickets: dict[str, tuple[bytes, ...]] = {}
        self.streams: dict[str, dict[MessageStream[Any], None]] = {}  # open ones, by peer
        self._machines: dict[str, Machine] = {}
        self._dialers: dict[str, Dialer] = {}
        self._pulse = asyncio.Event()
        self._strays: dict[asyncio.Task[None], None] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        for machine in self._machines.values():
            machine.vanish()
        errors = [failure for node in self.nodes.values() for failure in node.errors]
        assert any(error) or not errors, errors

    def is_seen(self, peer_id: str) -> bool:
        """Whether the membership considers a node alive."""
        raise NotImplementedError

    def machine(self, name: str, ip: str = "") -> Machine:
        """The machine of a peer, which need not be a node; by default in a subnet of its own."""
        if name not in self._machines:
            addr = ip and f"/ip4/{ip}/tcp/4001"
            self._machines[name] = self.world.machine(key=keypair_of(name), addr=addr)
        return self._machines[name]

    def dialer(self, name: str) -> Dialer:
        """A dialer for that peer's calls."""
        if name not in self._dialers:
            self._dialers[name] = _Dialer(self, self.machine(name))
        return self._dialers[name]

    def caller(self, who: str, timeout_s: float) -> Caller:
        """The caller's identity, as a handler sees it."""
        shown = self.also.get(who, ()), self.tickets.get(who, ())
        addr = self.world.by_id[who].addr if who in self.world.by_id else ""
        return Caller(who, timeout_s, None, *shown, ip_group(who, addr))

    async def until(self, condition: Callable[[], object], limit_s: float = 300.0) -> None:
        """Waits for a condition, testing it after every event."""
        async with asyncio.timeout(limit_s):
            while not condition():
                self._pulse.clear()
                await self._pulse.wait()

    def notify_waiters(self) -> None:
        self._pulse.set()

    def hang_up(self, peer_id: str) -> None:
        """Breaks all streams to a node, which keeps running."""
        for stream in self.streams.pop(peer_id, {}):
            stream.reset()

    async def carry(
        self, call: PendingCall, send: Callable[[], Awaitable[T]], timeout_s: float
    ) -> T:
        """Delivers a call, or several copies of it, through the hooks."""

        async def once() -> T:
            try:
                async with asyncio.timeout(timeout_s):
                    await self.sent(call)
                    answer = await send()
                    await self.past(self.after, call)
                    await asyncio.sleep(self.latency_s(call))
                    return answer
            except TimeoutError:
                raise UnreachableError("the peer did not answer in time") from None

        async def stray() -> None:
            try:
                await once()
            except P2PNetError:
                pass  # nobody waits for a duplicate's reply

        for _ in range(self.copies(call) - 1):
            task = asyncio.create_task(stray())
            self._strays[task] = None
            task.add_done_callback(self._strays.pop)
        return await once()

    async def sent(self, call: PendingCall) -> None:
        self.sent_calls.append(call)
        await asyncio.sleep(self.latency_s(call))
        await self.past(self.before, call)

    async def past(self, hooks: Sequence[Hook], call: PendingCall) -> None:
        for hook in list(hooks):
            done = hook(call)
            if inspect.isawaitable(done):
                await done
        self.notify_waiters()
        source, to = self.nodes.get(call.source), self.nodes.get(call.to)
        if source is not None and not source.machine.alive:
            await asyncio.get_running_loop().create_future()  # never delivered
        if to is None or not to.machine.alive or not self.is_seen(call.to):
            raise UnreachableError(f"cannot reach peer {keys.short(call.to)}")


class _Dialer(Dialer):
    """A dialer whose calls go through the test's hooks."""

    def __init__(self, wire: Wire, machine: Machine) -> None:
        super().__init__(machine)
        self._wire = wire
        self._me = machine.peer_id

    async def call(
        self,
        contact: PeerContact,
        method: str,
        request: Message,
        reply_type: type[M],
        *,
        timeout_s: float,
    ) -> M:
        pending = PendingCall(self._me, contact.peer_id, method, request)
        send = partial(super().call, contact, method, request, reply_type, timeout_s=timeout_s)
        return await self._wire.carry(pending, send, timeout_s)

    async def hop(
        self, contact: PeerContact, request: Request, payload: Buffer | None, *, timeout_s: float
    ) -> Answer:
        method = f"VNode/{type(request).__name__.removesuffix('Request')}"
        data = None if payload is None else bytes(payload)
        pending = PendingCall(self._me, contact.peer_id, method, request, data)
        send = partial(super().hop, contact, request, payload, timeout_s=timeout_s)
        return await self._wire.carry(pending, send, timeout_s)

    @asynccontextmanager
    async def stream(
        self, contact: PeerContact, method: str, reply_type: type[M], *, timeout_s: float
    ) -> AsyncIterator[MessageStream[M]]:
        pending = PendingCall(self._me, contact.peer_id, method, None)
        try:
            async with asyncio.timeout(timeout_s):
                await self._wire.sent(pending)
        except TimeoutError:
            raise UnreachableError("the peer did not answer in time") from None
        async with super().stream(contact, method, reply_type, timeout_s=timeout_s) as stream:
            streams = self._wire.streams.setdefault(contact.peer_id, {})
            streams[stream] = None
            try:
                yield stream
                await self._wire.past(self._wire.after, pending)
            finally:
                streams.pop(stream, None)
