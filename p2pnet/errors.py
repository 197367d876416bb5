"""The errors that p2pnet raises deliberately::

    P2PNetError
    ├── UsageError            the user's request is invalid; the message says what to do
    │   ├── BatchError        a network cannot accept a training batch
    │   ├── SpecError         an invalid network spec
    │   ├── TooLongError      a text exceeds a model's context, or its hosts' memory
    │   ├── WorseReleaseError a release is clearly worse, or cannot be compared
    │   └── NotFoundError     no such network, VNode or peer
    ├── LocalError            this node failed
    │   ├── ResourceError     memory, disk, a port or a lock is exhausted or taken
    │   └── CancelledByUs     the node is shutting down
    └── RemoteError           a peer failed, misbehaved or timed out
        ├── MalformedError    bytes that no honest peer sends
        │   └── NewerError    written by a newer p2pnet, here or on a peer; also a LocalError
        ├── ForgedError       an invalid signature, digest or grant
        ├── RefusedError      the peer refused the request, with a reason
        │   └── VersionError  no protocol version in common with the peer
        ├── RolledBackError   committed states are lost, so the network rolled back
        └── UnreachableError  no connection, or no answer before the timeout

Local and remote faults have different types (as in h11): a handler counts a
RemoteError against the peer and continues; a LocalError is this node's own.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any


class P2PNetError(Exception):
    """The base class. `str(error)` is one sentence for users."""


class UsageError(P2PNetError):
    """The user's request is invalid; the message says what to do."""


class BatchError(UsageError):
    """A network cannot accept a training batch; its step was not computed and never will be."""


class SpecError(UsageError):
    """An invalid network spec; the message names the node and what was expected."""


class TooLongError(UsageError):
    """A text exceeds the context or a host's memory: shorten it, or drop its first turns."""


class WorseReleaseError(UsageError):
    """A release is clearly worse than the current one, or cannot be compared. Nothing was signed.

    `comparison` is as in the result of `propose`. With `compare=False` it is released anyway.
    """

    def __init__(self, detail: str, comparison: dict[str, Any]) -> None:
        super().__init__(detail)
        self.comparison = comparison


class NotFoundError(UsageError):
    """No such network, VNode or peer: check the name. New ones take seconds to become visible."""


class LocalError(P2PNetError):
    """This node failed. `p2pnet doctor` may show the cause."""


class ResourceError(LocalError):
    """Memory or disk is exhausted, or a port or data dir is taken: make room, or choose another."""


class CancelledByUs(LocalError):
    """The node is shutting down: start it again, or use another."""


class RemoteError(P2PNetError):
    """A peer failed, misbehaved or timed out."""


class MalformedError(RemoteError):
    """Bytes that no honest peer sends."""


class NewerError(MalformedError, LocalError):
    """A newer p2pnet wrote this file or message: update this installation. Nothing was changed."""

    def __init__(self, what: str) -> None:
        super().__init__(f"{what} was written by a newer p2pnet: update this one to read it")


class ForgedError(RemoteError):
    """An invalid signature, digest or grant."""


class RefusedError(RemoteError):
    """The peer refused the request, with a reason.

    `code` is a `RefusalCode` value of the protocol, or 0; `epoch` (the term) and `host` are
    the newest that the peer knows, or 0 and "".
    """

    def __init__(self, detail: str, *, code: int = 0, epoch: int = 0, host: str = "") -> None:
        super().__init__(detail)
        self.code = code
        self.epoch = epoch
        self.host = host


class VersionError(RefusedError):
    """No protocol version in common with the peer: one of the two needs a newer p2pnet."""


class RolledBackError(RemoteError):
    """The states of a commit are lost, so the network rolled back to an earlier one.

    `step` is the first step to feed again.
    """

    def __init__(self, detail: str, *, step: int) -> None:
        super().__init__(detail)
        self.step = step


class UnreachableError(RemoteError):
    """No connection, or no answer before the timeout: try again, or run `p2pnet doctor`."""


@contextmanager
def reraised(
    caught: type[P2PNetError], *, as_: Callable[[str], P2PNetError], prefix: object = ""
) -> Iterator[None]:
    """Changes an error's type: malformed input from a user is a UsageError.

    The text stays, after `prefix` and a colon if there is one.
    """
    try:
        yield
    except caught as error:
        raise as_(f"{prefix}: {error}" if prefix else str(error)) from None


@contextmanager
def file_errors(prefix: str, *, as_: type[P2PNetError] = ResourceError) -> Iterator[None]:
    """Converts an OSError to an error that gives the system's reason after `prefix` and a colon."""
    try:
        yield
    except OSError as error:
        raise as_(f"{prefix}: {error.strerror or error}") from error


def root_of(error: BaseException) -> BaseException:
    """Picks the error to show from an exception group: the first P2PNetError, else the first."""
    if isinstance(error, BaseExceptionGroup):
        ours = error.subgroup(P2PNetError)
        error = error if ours is None else ours
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
