"""Requests between machines, and the connections that carry them. Pure."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from p2pnet.features.sim.environment.machine import Machine

HERE = "/ip4/127.0.0.1/tcp/4001"  # what comes through a relay seems to come from this machine

# (answer, who): answer None if the protocol has none; who None if the request failed.
Done = Callable[[Any, Machine | None], None]


class Silence:
    """Returned by a program that gives no answer: the requester runs into its timeout."""


class Later:
    """Returned by a program that must ask others first; call `answer` or `fail` once."""

    __slots__ = ("_send", "_what")

    def __init__(self) -> None:
        self._send: Callable[[Any, bool], None] | None = None
        self._what: tuple[Any, bool] | None = None

    def answer(self, reply: Any) -> None:
        """Sends the answer; only the first call counts."""
        self._end(reply, True)

    def fail(self) -> None:
        """Ends the request without an answer."""
        self._end(None, False)

    def then(self, send: Callable[[Any, bool], None]) -> None:
        """Sets the function that sends the answer; calls it at once if there is one."""
        self._send = send
        if self._what is not None:
            send(*self._what)

    def _end(self, reply: Any, good: bool) -> None:
        if self._what is None:
            self._what = (reply, good)
            if self._send is not None:
                self._send(reply, good)


@dataclass(slots=True, eq=False, repr=False)
class Line:
    """One machine's end of a connection."""

    owner: Machine
    peer: Machine
    heard_at: float
    addr: str  # of the other side, as this one sees it
    relay: Machine | None  # through which it leads
    rises: bool = False  # a way without a relay is looked for
    asked: dict[Request, None] = field(default_factory=dict)  # what waits for an answer on it
    relay_boots: int = field(init=False)
    used_at: float = field(init=False)
    twin: Line = field(init=False)

    def __post_init__(self) -> None:
        self.relay_boots = 0 if self.relay is None else self.relay.boots
        self.used_at = self.heard_at
        self.twin = self  # until the other end is made

    @property
    def came_through_relay(self) -> bool:
        """Whether the other side has dialled it through a relay, and so seems to be here."""
        return self.addr == HERE


@dataclass(slots=True, eq=False, repr=False)
class Request:
    """A pending request. `protocol` "": it only needs the connection."""

    asker: Machine
    peer_id: str
    protocol: str
    payload: Any
    until: float
    wants_reply: bool
    done: Done | None
    line: Line | None = None
    again: bool = False  # sent over a second connection already
    boots: int = field(init=False)

    def __post_init__(self) -> None:
        self.boots = self.asker.boots
