"""The interface of a client's connection, and timeouts and retries for calls over it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Protocol, TypeVar

from google.protobuf.message import Message

from p2pnet.base.backoff import Backoff
from p2pnet.base.keys import short
from p2pnet.base.progress_shell import progress_timeout
from p2pnet.base.tasks import call_each
from p2pnet.base.waits import tell_listener
from p2pnet.errors import UnreachableError
from p2pnet.hops import refusals
from p2pnet.records.policy import Policy
from p2pnet.v1 import Asks, ReplyT, control_pb2, gossip_pb2, records_pb2

logger = logging.getLogger(__name__)

T = TypeVar("T")

CALL_TIMEOUT_S = 120.0
STEP_TIMEOUT_S = 3600.0  # longer than a training run waits for an orchestrator
CONNECT_RETRY_S = 0.3  # doubles up to CONNECT_RETRY_MAX_S
CONNECT_RETRY_MAX_S = 3.0
LOG_AFTER_S = 2.0  # longer waits are logged


class Connection(Protocol):
    """The calls that lookups need. `Session` implements and documents them."""

    async def ask_node(self, request: Asks[ReplyT]) -> ReplyT: ...

    async def call(self, peer_id: str, request: Asks[ReplyT], *, timeout_s: float) -> ReplyT: ...

    async def info(self) -> control_pb2.InfoReply: ...
    async def policy(self) -> Policy: ...

    async def dht_records(self, *keys: bytes) -> list[records_pb2.HeldRecord]: ...

    async def present_member_records(self) -> list[gossip_pb2.MemberRecord]: ...
    async def live_member_records(self) -> list[gossip_pb2.MemberRecord]: ...

    async def hosting_member_records(self) -> list[gossip_pb2.MemberRecord]: ...


class RetryBudget:
    """Exponential backoff with a time limit. Logs long waits, naming `what` is awaited."""

    def __init__(self, what: str, limit_s: float) -> None:
        self._what = what
        self._limit_s = limit_s
        self._began = asyncio.get_running_loop().time()
        self._backoff = Backoff(CONNECT_RETRY_S, CONNECT_RETRY_MAX_S)
        self._is_logged = False

    async def wait(self, why: Exception) -> None:
        """Waits before the next attempt; raises UnreachableError once the limit is reached."""
        waited_s = asyncio.get_running_loop().time() - self._began
        if waited_s >= self._limit_s:
            raise UnreachableError(
                f"waited {self._limit_s:g} s for {self._what} without success: {why}"
            ) from why
        tell_listener(f"waiting for {self._what}: {why}")
        retry_s = self._backoff.failed()
        if waited_s + retry_s >= LOG_AFTER_S and not self._is_logged:
            self._is_logged = True
            logger.warning("waiting for %s, for up to %g s: %s", self._what, self._limit_s, why)
        await asyncio.sleep(retry_s)

    async def retry(self, attempt: Callable[[], Awaitable[T]], caught: type[Exception]) -> T:
        """Calls `attempt` until it no longer raises `caught`. Raises as `wait`."""
        while True:
            try:
                return await attempt()
            except caught as error:
                await self.wait(error)


async def online_trusted(connection: Connection, policy: Policy) -> list[str]:
    """Returns the trusted nodes that are alive. If none is, it may raise as `check_admitted`."""
    members = await connection.live_member_records() if policy.trusted else ()
    alive = {record.peer_id for record in members}
    online = [peer_id for peer_id in policy.trusted if peer_id in alive]
    if not online:
        await check_admitted(connection, policy)
    return online


async def check_trusted_online(connection: Connection) -> None:
    """Raises UnreachableError if the user's community has no trusted node online."""
    policy = await connection.policy()
    if policy.trusted and not await online_trusted(connection, policy):
        raise no_trusted_error(policy)


async def call_trusted(
    connection: Connection, policy: Policy, request: Asks[ReplyT], timeout_s: float
) -> dict[str, ReplyT]:
    """Returns the replies of the online trusted nodes. Raises UnreachableError if there is none."""
    online = await online_trusted(connection, policy)
    if not (replies := await call_each(connection, online, request, timeout_s)):
        raise no_trusted_error(policy, online)
    return replies


def no_trusted_error(policy: Policy, online: Collection[str] = ()) -> UnreachableError:
    """The error of any lookup that no trusted node has answered, although these are `online`."""
    if online:
        return UnreachableError(
            f"the trusted nodes of {policy.name} do not answer: try again in a minute"
        )
    if policy.awaits_charter:
        return UnreachableError(
            f"the charter of {policy.name} has not been found yet: try again in a minute"
        )
    nodes = ", ".join(policy.names.get(peer) or short(peer) for peer in policy.trusted)
    return UnreachableError(
        f"the trusted nodes of {policy.name} are offline: try again when one is back ({nodes})"
    )


async def check_admitted(connection: Connection, policy: Policy) -> None:
    """Raises UnreachableError if the trusted nodes seem offline only since they refuse the node."""
    if policy.community_id and (why := (await connection.info()).why_refused):
        raise UnreachableError(f"{policy.name} refuses this node, as {why}")


def raise_refusal(reply: object) -> None:
    """Raises RefusedError if a reply contains a refusal."""
    refusal = getattr(reply, "refusal", None)
    if isinstance(reply, Message) and refusal is not None and reply.HasField("refusal"):
        refusals.raise_refusal(refusal)


async def with_timeout(work: Awaitable[T], timeout_s: float = CALL_TIMEOUT_S) -> T:
    """Awaits `work`. After `timeout_s` without progress it cancels it, and raises UnreachableError.

    Transfers, reads of a log, inference and local computations all report their progress.
    """
    try:
        async with progress_timeout(timeout_s):
            return await work
    except TimeoutError:
        raise UnreachableError(f"there was no answer within {timeout_s:g} s") from None
