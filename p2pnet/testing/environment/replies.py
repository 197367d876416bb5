"""What a program returns in place of an immediate reply. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class NoReply:
    """Returned by a program that never replies, so that the request times out."""


class DeferredReply:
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
