"""What a program returns in place of an immediate reply. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class NoReply:
    """Returned by a program that never replies, so that the request times out."""


class DeferredReply:
    """Returned by a program that replies asynchronously, by calling `answer`."""

    __slots__ = ("_replies", "_send")

    def __init__(self) -> None:
        self._send: Callable[[Any], None] | None = None
        self._replies: list[Any] = []  # at most one

    def answer(self, reply: Any) -> None:
        """Sends the reply. Only the first call has an effect."""
        if not self._replies:
            self._replies.append(reply)
            if self._send is not None:
                self._send(reply)

    def then(self, send: Callable[[Any], None]) -> None:
        """Registers the function that sends the reply, and calls it now if the reply is ready."""
        self._send = send
        if self._replies:
            send(self._replies[0])
