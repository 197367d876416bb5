"""Calls between machines of a simulated world, with which a test can meddle.

What carries them is `p2pnet.features.sim.nodes.rpc`. Faults go between: hooks that every call
passes, delays, copies.
"""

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
from p2pnet.features.sim.environment.event_loop import running
from p2pnet.features.sim.environment.machine import Machine
from p2pnet.features.sim.nodes.pnode import contact_of
from p2pnet.features.sim.nodes.rpc import Dialer, MessageStream
from p2pnet.hops.frames import Buffer, Request
from p2pnet.hops.hops_shell import Answer
from p2pnet.net.rpc.dialer import PeerContact
from p2pnet.net.rpc.server import Caller

__all__ = ["contact_of"]

M = TypeVar("M", bound=Message)
T = TypeVar("T")

LATENCY_S = 0.001  # of a message, at least


@dataclass(frozen=True)
class Letter:
    """A call on its way. `source` and `to` are peer ids; a stream's `request` is None.

    A hop's method is "VNode/" and Train, Forward, Collect, Follow or Decided, though gRPC
    carries all of them over one stream; it alone has a payload.
    """

    source: str
    to: str
    method: str
    request: Any
    payload: bytes | None = None


Hook = Callable[[Letter], Awaitable[None] | None]


def keypair_of(name: str) -> KeyPair:
    """Everybody's key, by name."""
    return KeyPair.from_seed(sha256(name.encode()))


class Wire:
    """What the calls of a test's world go past. Made by a test that runs in virtual time.

    Attributes:
        letters: every call so far.
        before, after: hooks that every call goes past, before it is sent and before its answer
            is taken. They may kill, freeze, wait, or raise UnreachableError, which loses the
            message.
        latency_s: how long a message takes besides, by letter.
        also, tickets: further keys that callers prove, and tickets that they show, by peer id.
        copies: how often a call is delivered; the first answer counts.
    """

    nodes: Mapping[str, Any]  # by peer id

    def __init__(self) -> None:
        self.loop = running()
        self.world = self.loop.machine.world
        self.letters: list[Letter] = []
        self.before: list[Hook] = []
        self.after: list[Hook] = []
        self.latency_s: Callable[[Letter], float] = lambda letter: 0.0
        self.copies: Callable[[Letter], int] = lambda letter: 1
        self.also: dict[str, tuple[str, ...]] = {}
        self.tickets: dict[str, tuple[bytes, ...]] = {}
        self.streams: dict[str, dict[MessageStream[Any], None]] = {}  # that are open, by peer
        self._machines: dict[str, Machine] = {}
        self._dialers: dict[str, Dialer] = {}
        self._pulse = asyncio.Event()
        self._strays: dict[asyncio.Task[None], None] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        for machine in self._machines.values():
            machine.vanish()
        errors = [it for node in self.nodes.values() for it in node.errors]
        assert any(error) or not errors, errors

    def is_seen(self, peer_id: str) -> bool:
        """Whether the membership counts a node among the living."""
        raise NotImplementedError

    def machine(self, name: str) -> Machine:
        """Somebody's, who need not be a node."""
        if name not in self._machines:
            self._machines[name] = self.world.machine(key=keypair_of(name))
        return self._machines[name]

    def dialer(self, name: str) -> Dialer:
        """What somebody calls others by."""
        if name not in self._dialers:
            self._dialers[name] = _Dialer(self, self.machine(name))
        return self._dialers[name]

    def caller(self, who: str, timeout_s: float) -> Caller:
        """What a node learns of who calls it."""
        return Caller(who, timeout_s, None, self.also.get(who, ()), self.tickets.get(who, ()))

    async def until(self, condition: Callable[[], object], limit_s: float = 300.0) -> None:
        """Looks whenever something happens."""
        async with asyncio.timeout(limit_s):
            while not condition():
                self._pulse.clear()
                await self._pulse.wait()

    def something_happened(self) -> None:
        self._pulse.set()

    def hang_up(self, peer_id: str) -> None:
        """Every stream to a node breaks; it goes on, and can be called anew."""
        for stream in self.streams.pop(peer_id, {}):
            stream.reset()

    async def carry(self, letter: Letter, send: Callable[[], Awaitable[T]], timeout_s: float) -> T:
        """A call, or several copies of it, past the hooks."""

        async def once() -> T:
            try:
                async with asyncio.timeout(timeout_s):
                    await self.sent(letter)
                    answer = await send()
                    await self.past(self.after, letter)
                    await asyncio.sleep(self.latency_s(letter))
                    return answer
            except TimeoutError:
                raise UnreachableError("the peer did not answer in time") from None

        async def stray() -> None:
            try:
                await once()
            except P2PNetError:
                pass  # nobody waits for the answer to a copy

        for _ in range(self.copies(letter) - 1):
            task = asyncio.create_task(stray())
            self._strays[task] = None
            task.add_done_callback(self._strays.pop)
        return await once()

    async def sent(self, letter: Letter) -> None:
        self.letters.append(letter)
        await asyncio.sleep(self.latency_s(letter))
        await self.past(self.before, letter)

    async def past(self, hooks: Sequence[Hook], letter: Letter) -> None:
        for hook in list(hooks):
            done = hook(letter)
            if inspect.isawaitable(done):
                await done
        self.something_happened()
        source, to = self.nodes.get(letter.source), self.nodes.get(letter.to)
        if source is not None and not source.machine.alive:
            await asyncio.get_running_loop().create_future()  # it gets no further
        if to is None or not to.machine.alive or not self.is_seen(letter.to):
            raise UnreachableError(f"cannot reach peer {keys.short(letter.to)}")


class _Dialer(Dialer):
    """A dialer whose calls all go past the hooks of the test."""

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
        letter = Letter(self._me, contact.peer_id, method, request)
        send = partial(super().call, contact, method, request, reply_type, timeout_s=timeout_s)
        return await self._wire.carry(letter, send, timeout_s)

    async def hop(
        self, contact: PeerContact, request: Request, payload: Buffer | None, *, timeout_s: float
    ) -> Answer:
        method = f"VNode/{type(request).__name__.removesuffix('Request')}"
        data = None if payload is None else bytes(payload)
        letter = Letter(self._me, contact.peer_id, method, request, data)
        send = partial(super().hop, contact, request, payload, timeout_s=timeout_s)
        return await self._wire.carry(letter, send, timeout_s)

    @asynccontextmanager
    async def stream(
        self, contact: PeerContact, method: str, reply_type: type[M], *, timeout_s: float
    ) -> AsyncIterator[MessageStream[M]]:
        letter = Letter(self._me, contact.peer_id, method, None)
        try:
            async with asyncio.timeout(timeout_s):
                await self._wire.sent(letter)
        except TimeoutError:
            raise UnreachableError("the peer did not answer in time") from None
        async with super().stream(contact, method, reply_type, timeout_s=timeout_s) as stream:
            streams = self._wire.streams.setdefault(contact.peer_id, {})
            streams[stream] = None
            try:
                yield stream
                await self._wire.past(self._wire.after, letter)
            finally:
                streams.pop(stream, None)
