"""Forwards VNodes' calls to hivemind servers' experts, and their answers to the node.

The node sends the calls on a stream that the gateway keeps open. Each goes to the server that
hivemind's DHT names, after checking the tensors against the expert's schema.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from google.protobuf.message import DecodeError
from hivemind.p2p import P2PDaemonError, P2PHandlerError

from p2pnet.base.backoff import Backoff
from p2pnet.base.core import keep_latest
from p2pnet.base.text import printable
from p2pnet.client.session import Session
from p2pnet.errors import MalformedError, P2PNetError, RefusedError, UnreachableError
from p2pnet.graph.catalogue.components import HIVEMIND
from p2pnet.hivemind.experts import calls_shell
from p2pnet.hivemind.experts.calls_shell import ask_info, call_expert
from p2pnet.hivemind.experts.remote_experts import (
    DTYPE,
    Schema,
    TensorFormat,
    check,
    read_schema,
)
from p2pnet.hivemind.gateway_calls import CALL_BYTES_MAX
from p2pnet.hivemind.swarm.daemon_shell import Daemon
from p2pnet.hivemind.swarm.dht_entries import grid_holder, grid_record, holder
from p2pnet.hops.refusals import clip
from p2pnet.hops.tensors import Array, pack_inline, unpack_inline
from p2pnet.v1 import common_pb2, control_pb2

T = TypeVar("T")
logger = logging.getLogger(__name__)

ATTACHED_S = 24 * 3600.0
CALLS_AT_ONCE = 16  # concurrent calls to servers
FOUND_S = 5.0  # how long an expert's server is cached
EXPERT_INFO_S = 5.0
FORWARD_ANSWER_S = 10.0
FAILURE_REPLY_S = 0.2  # the part of a caller's timeout that is reserved for reporting a failure
EXPERTS_KEPT = 1024
ATTACH_RETRY_S, ATTACH_RETRY_MAX_S = 0.5, 5.0


@dataclass(frozen=True, slots=True)
class _Remote:
    """An expert's server and schema, cached until `until`."""

    peer_id: str
    schema: Schema
    until: float


async def run_outbound(session: Session, daemon: Daemon) -> None:
    """Performs the node's calls until cancelled, reconnecting if the node goes away."""
    outward, attaching = _Outbound(session, daemon), control_pb2.AttachGatewayRequest(kind=HIVEMIND)
    backoff = Backoff(ATTACH_RETRY_S, ATTACH_RETRY_MAX_S)
    while True:
        await daemon.up()
        try:
            async with (
                session.control_stream(attaching, ATTACHED_S) as stream,
                asyncio.TaskGroup() as tasks,
            ):
                attached = b""
                async for call in stream:
                    if not attached:
                        attached = call.attached
                        backoff = Backoff(ATTACH_RETRY_S, ATTACH_RETRY_MAX_S)
                        logger.info("this node's VNodes can call hivemind's experts")
                        continue
                    tasks.create_task(outward.carry_out(attached, call))
        except* P2PNetError as errors:
            logger.info("the node does not accept the gateway: %s", errors.exceptions[0])
        await asyncio.sleep(backoff.failed())


class _Outbound:
    """Performs the calls of one node. Use it only on its event loop."""

    def __init__(self, session: Session, daemon: Daemon) -> None:
        self._session = session
        self._daemon = daemon
        self._semaphore = asyncio.Semaphore(CALLS_AT_ONCE)
        self._remotes: dict[str, _Remote] = {}
        self._failed: dict[str, None] = {}  # uids to look up again

    async def carry_out(self, attached: bytes, call: control_pb2.GatewayCall) -> None:
        """Performs one call, and sends the result or refusal to the node."""
        answer = control_pb2.GatewayAnswer(attached=attached, id=call.id)
        limit_s = max(FAILURE_REPLY_S, call.timeout_ms / 1000 - FAILURE_REPLY_S)
        try:
            async with asyncio.timeout(limit_s), self._semaphore:
                answer.tensors.append(pack_inline(await self._make(call, limit_s)))
        except TimeoutError:
            answer.refusal.code = common_pb2.REFUSAL_CODE_FAILED
            answer.refusal.detail = f"{call.expert} did not answer within {limit_s:.1f} s"
        except P2PNetError as error:
            bad = isinstance(error, MalformedError)
            codes = (common_pb2.REFUSAL_CODE_FAILED, common_pb2.REFUSAL_CODE_BAD_REQUEST)
            answer.refusal.code = codes[bad]
            answer.refusal.detail = clip(str(error))
        except Exception as error:  # any hivemind exception; other calls must continue
            logger.exception("a call to %s failed", call.expert)
            answer.refusal.code = common_pb2.REFUSAL_CODE_FAILED
            answer.refusal.detail = clip(f"{type(error).__name__}: {error}")
        if answer.HasField("refusal"):
            logger.info("a call to %s failed: %s", call.expert, answer.refusal.detail)
        try:
            await self._session.ask_node(answer, FORWARD_ANSWER_S)
        except P2PNetError as error:  # the node will repeat the call
            logger.info("the answer of %s did not reach the node: %s", call.expert, error)

    async def _make(self, call: control_pb2.GatewayCall, timeout_s: float) -> Array:
        uid, backward = call.expert, call.backward
        arrays = [unpack_inline(tensor, bytes_max=CALL_BYTES_MAX) for tensor in call.tensors]
        if any(array.dtype != DTYPE for array in arrays):
            raise MalformedError(f"{uid} takes only {DTYPE} tensors")
        try:
            found = await self._ask(uid, arrays, backward, timeout_s)
        except BaseException as error:  # including cancellation by the caller's timeout
            if not isinstance(error, MalformedError):  # which is not the server's fault
                keep_latest(self._failed, uid, None, EXPERTS_KEPT)
            raise
        if len(found) != 1:
            raise RefusedError(f"{uid} returned {len(found)} tensors instead of one")
        return found[0]

    async def _ask(
        self, uid: str, arrays: Sequence[Array], backward: bool, timeout_s: float
    ) -> list[Array]:
        remote = await self._find(uid)
        check(uid, remote.schema, [array.shape for array in arrays], backward=backward)
        size_bytes = remote.schema.answered(backward).size_bytes * len(arrays[0])
        if size_bytes > CALL_BYTES_MAX:
            raise MalformedError(f"the answer of {uid} would be too large: send fewer samples")
        tensors = await asyncio.to_thread(_packed, arrays, remote.schema.asked(backward))
        return await self._through(
            uid,
            lambda p2p: call_expert(
                p2p, remote.peer_id, uid, tensors, backward=backward, size_bytes=size_bytes
            ),
            timeout_s,
        )

    async def _find(self, uid: str) -> _Remote:
        now = asyncio.get_running_loop().time()
        known = self._remotes.get(uid)
        if known is not None and known.until > now and uid not in self._failed:
            return known
        # After a failure skip hivemind's cache, which may name a dead server.
        latest = uid in self._failed
        found = (await self._daemon.get([uid], latest=latest)).get(uid)
        peer_id = holder(found)
        if found is not None and not peer_id:
            key = grid_record(uid).key
            peer_id = grid_holder(uid, (await self._daemon.get([key], latest=latest)).get(key))
        if found is not None and not peer_id:
            raise RefusedError(
                f"hivemind's DHT has an invalid record under {uid}, which expires in "
                f"{found.expires_unix_s - time.time():.0f} s"
            )
        if not peer_id:
            raise RefusedError(f"no server offers {uid} in this hivemind swarm")
        if peer_id == self._daemon.peer_id:
            raise RefusedError(f"{uid} is offered by this gateway, not by a hivemind server")
        if known is None or known.peer_id != peer_id or latest:
            info = await self._through(uid, lambda p2p: ask_info(p2p, peer_id, uid), EXPERT_INFO_S)
            schema = read_schema(uid, info)
        else:
            schema = known.schema
        remote = _Remote(peer_id, schema, now + FOUND_S)
        keep_latest(self._remotes, uid, remote, EXPERTS_KEPT)
        self._failed.pop(uid, None)
        return remote

    async def _through(self, uid: str, work: Callable[[Any], Awaitable[T]], timeout_s: float) -> T:
        """`Daemon.through`, with hivemind's exceptions converted to ours.

        Raises:
            UnreachableError: swarm or server cannot be reached, or the timeout expires.
            RefusedError, MalformedError: the server refuses, or its answer is invalid.
        """
        try:
            return await self._daemon.through(work, timeout_s)
        except P2PHandlerError as error:
            text = f"the server of {uid} refused: {_brief(error)}"
            if "max_batch_size" in str(error):  # from hivemind.moe.server.task_pool
                raise MalformedError(text) from None
            raise RefusedError(text) from None
        except (P2PDaemonError, OSError, EOFError) as error:
            raise UnreachableError(f"cannot reach the server of {uid}: {_brief(error)}") from None
        except (DecodeError, *_PARSE_ERRORS) as error:
            raise RefusedError(f"{uid} sent an invalid answer: {_brief(error)}") from None


# What hivemind's parsers raise for invalid bytes.
_PARSE_ERRORS = (ValueError, TypeError, KeyError, IndexError, AttributeError, RuntimeError)


def _packed(arrays: Sequence[Array], forms: Sequence[TensorFormat]) -> list[Any]:
    """Tensors in the compression that the expert's server asks for."""
    return [
        calls_shell.pack(array, form.compression) for array, form in zip(arrays, forms, strict=True)
    ]


def _brief(error: BaseException) -> str:
    text = str(error) or type(error).__name__
    return printable(text)[:120]
