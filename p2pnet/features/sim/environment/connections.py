"""Requests between simulated machines, and the connections that carry them. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from p2pnet.features.sim.environment.machine import Machine

HERE = "/ip4/127.0.0.1/tcp/4001"  # the observed address of a peer that dials through a relay

# Called with (reply, responder). The reply is None if the protocol has none; the responder is None
# if the request failed.
Done = Callable[[Any, Machine | None], None]


class Silence:
    """Returned by a program that never replies, so that the request times out."""


class Later:
    """Returned by a program that replies asynchronously, by calling `answer`."""

    __slots__ = ("_result", "_send")

    def __init__(self) -> None:
        self._send: Callable[[Any, bool], None] | None = None
        self._result: tuple[Any, bool] | None = None

    def answer(self, reply: Any) -> None:
        """Sends the reply. Only the first call has an effect."""
        self._end(reply, True)

    def fail(self) -> None:
        """Fails the request."""
        self._end(None, False)

    def then(self, send: Callable[[Any, bool], None]) -> None:
        """Registers the function that sends the reply, and calls it now if the reply is ready."""
        self._send = send
        if self._result is not None:
            send(*self._result)

    def _end(self, reply: Any, ok: bool) -> None:
        if self._result is None:
            self._result = (reply, ok)
            if self._send is not None:
                self._send(reply, ok)


@dataclass(slots=True, eq=False, repr=False)
class Line:
    """One machine's end of a connection."""

    owner: Machine
    peer: Machine
    heard_at: float
    addr: str  # the peer's address, as observed by the owner
    relay: Machine | None  # the relay that carries it, if any
    rises: bool = False  # a direct connection is being attempted
    asked: dict[Request, None] = field(default_factory=dict)  # requests awaiting a reply
    relay_boots: int = field(init=False)
    used_at: float = field(init=False)
    twin: Line = field(init=False)

    def __post_init__(self) -> None:
        self.relay_boots = 0 if self.relay is None else self.relay.boots
        self.used_at = self.heard_at
        self.twin = self  # until the other end is created

    @property
    def came_through_relay(self) -> bool:
        """Whether the peer dialed this connection through a relay."""
        return self.addr == HERE


@dataclass(slots=True, eq=False, repr=False)
class Request:
    """A pending request. An empty `protocol` only establishes the connection."""

    asker: Machine
    peer_id: str
    protocol: str
    payload: Any
    until: float
    wants_reply: bool
    done: Done | None
    line: Line | None = None
    again: bool = False  # already retried on a second connection
    boots: int = field(init=False)

    def __post_init__(self) -> None:
        self.boots = self.asker.boots
