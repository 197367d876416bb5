"""Refusals: their codes, how a caller should react to each, and helpers to build them."""

from __future__ import annotations

from contextlib import AbstractContextManager
from enum import Enum, auto
from functools import partial

from p2pnet.base.redaction import redacted
from p2pnet.errors import P2PNetError, RefusedError, reraised
from p2pnet.v1 import common_pb2

REASON_CHARS_MAX = 200

STALE_TERM = common_pb2.REFUSAL_CODE_STALE_TERM
UNKNOWN_TERM = common_pb2.REFUSAL_CODE_UNKNOWN_TERM
NOT_HOSTED = common_pb2.REFUSAL_CODE_NOT_HOSTED
LEASE_EXPIRED = common_pb2.REFUSAL_CODE_LEASE_EXPIRED
NO_MEMORY = common_pb2.REFUSAL_CODE_NO_MEMORY
BAD_REQUEST = common_pb2.REFUSAL_CODE_BAD_REQUEST
NOT_GRANTED = common_pb2.REFUSAL_CODE_NOT_GRANTED
BUSY = common_pb2.REFUSAL_CODE_BUSY
FAILED = common_pb2.REFUSAL_CODE_FAILED
UNKNOWN_NETWORK = common_pb2.REFUSAL_CODE_UNKNOWN_NETWORK
NOT_IN_SERVICE = common_pb2.REFUSAL_CODE_NOT_IN_SERVICE
CLOSED = common_pb2.REFUSAL_CODE_CLOSED
DRAINING = common_pb2.REFUSAL_CODE_DRAINING
STATE_LOST = common_pb2.REFUSAL_CODE_STATE_LOST
TOO_LARGE = common_pb2.REFUSAL_CODE_TOO_LARGE
NO_ACCESS = common_pb2.REFUSAL_CODE_NO_ACCESS
STILL_STORING = common_pb2.REFUSAL_CODE_STILL_STORING
TEXT_TOO_LONG = common_pb2.REFUSAL_CODE_TEXT_TOO_LONG
SESSION_EVICTED = common_pb2.REFUSAL_CODE_SESSION_EVICTED


class Meaning(Enum):
    """What to do after a refusal."""

    AGAIN = auto()  # retry the same peer soon
    ELSEWHERE = auto()  # another peer has or will have it: look that peer up
    NEVER = auto()  # do not retry: the request is invalid or not allowed
    FAILED = auto()  # it failed on that peer; the caller decides how to recover


_MEANINGS: dict[int, Meaning] = {
    **dict.fromkeys((BUSY, STILL_STORING), Meaning.AGAIN),
    **dict.fromkeys((STALE_TERM, UNKNOWN_TERM, NOT_HOSTED, LEASE_EXPIRED), Meaning.ELSEWHERE),
    **dict.fromkeys((UNKNOWN_NETWORK, NOT_IN_SERVICE, DRAINING), Meaning.ELSEWHERE),
    **dict.fromkeys((BAD_REQUEST, NOT_GRANTED, CLOSED, TOO_LARGE, NO_ACCESS), Meaning.NEVER),
    TEXT_TOO_LONG: Meaning.NEVER,
    **dict.fromkeys((FAILED, NO_MEMORY, STATE_LOST, SESSION_EVICTED), Meaning.FAILED),
    common_pb2.REFUSAL_CODE_UNSPECIFIED: Meaning.FAILED,
}


def meaning(code: int) -> Meaning:
    """Classifies a `RefusalCode`; codes from newer versions count as failures."""
    return _MEANINGS.get(code, Meaning.FAILED)


def refusal(code: common_pb2.RefusalCode, detail: str) -> common_pb2.Refusal:
    """Builds a refusal for a reply."""
    return common_pb2.Refusal(code=code, detail=redacted(detail))


def raise_refusal(no: common_pb2.Refusal | None) -> None:
    """Raises a refusal, if there is one, as a `RefusedError`, which the server sends back."""
    if no is not None:
        raise RefusedError(no.detail, code=no.code, epoch=no.term, host=no.host)


def refused(error: Exception) -> RefusedError:
    """Converts a local failure to a FAILED refusal, unless it already has a refusal code."""
    if isinstance(error, RefusedError) and error.code:
        return error
    detail = str(error) or "the operation timed out"
    return RefusedError(clip(detail), code=FAILED)


def refused_as(
    code: common_pb2.RefusalCode, caught: type[P2PNetError], prefix: str = ""
) -> AbstractContextManager[None]:
    """Like `reraised`, but turns the error into a refusal with that code."""
    return reraised(caught, as_=partial(RefusedError, code=code), prefix=prefix)


def bad_request(detail: str) -> RefusedError:
    """Builds the error for a request that is invalid in itself."""
    return RefusedError(detail, code=BAD_REQUEST)


def clip(reason: str) -> str:
    """Redacts and truncates a reason for peers, since it may quote a peer, a spec or a path."""
    return redacted(reason)[:REASON_CHARS_MAX]


def is_not_orchestrator(code: int) -> bool:
    """Whether a refusal code means that the peer is not the orchestrator, or soon will not be."""
    # NOT_GRANTED applies to this orchestrator only: the owner may allow other peers.
    return code == common_pb2.REFUSAL_CODE_NOT_GRANTED or meaning(code) is Meaning.ELSEWHERE
