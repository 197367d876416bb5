"""Calls to other systems, such as hivemind, through gateways beside this node.

A gateway is a separate process with an open stream on the control socket, and leads to one kind of
system. Calls go down that stream, and answers come back as calls of the gateway. A call goes to the
gateway of its kind with the fewest pending calls. It ends exactly once: with an answer, a timeout,
the loss of its gateway, or when the caller no longer waits. Only callers retry, since only they
know whether a call may be repeated.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import TYPE_CHECKING

from p2pnet.base.tasks import fail
from p2pnet.base.units import format_size
from p2pnet.errors import MalformedError, RefusedError, ResourceError, UnreachableError, UsageError
from p2pnet.graph.catalogue.components import HIVEMIND
from p2pnet.hops.refusals import FAILED, Meaning, meaning
from p2pnet.v1 import common_pb2, control_pb2
from p2pnet.vnode.hosting.extensions import Gateways

if TYPE_CHECKING:
    from p2pnet.hops.tensors import Array

logger = logging.getLogger(__name__)

GATEWAY_KINDS = (HIVEMIND,)
TOKEN_BYTES = 16
GATEWAYS_MAX = 4
PENDING_CALLS_MAX = 64  # pending
PENDING_BYTES_MAX = 256 << 20  # of tensors in pending calls
CALL_BYTES_MAX = 60 << 20  # per call: messages on the control socket are limited to 64 MiB

Answer = asyncio.Future[Sequence[common_pb2.Tensor]]


@dataclass(slots=True)
class _Gateway:
    kind: str
    pending: dict[int, tuple[int, Answer]] = field(default_factory=dict)  # with their bytes
    unsent: dict[int, control_pb2.GatewayCall] = field(default_factory=dict)
    has_unsent: asyncio.Event = field(default_factory=asyncio.Event)


class AttachedGateways(Gateways):
    """The gateways of this node. Lives on the gRPC thread.

    Args:
        changed: called with the new `kinds` whenever they change.
    """

    def __init__(self, changed: Callable[[tuple[str, ...]], None] = lambda kinds: None) -> None:
        self._changed = changed
        self._kinds: tuple[str, ...] = ()
        self._gateways: dict[bytes, _Gateway] = {}  # by token, the oldest first
        self._numbers = count(1)

    def kinds(self) -> tuple[str, ...]:
        """The sorted kinds of the attached gateways. May be called from any thread."""
        return self._kinds

    async def attach(self, kind: str) -> AsyncGenerator[control_pb2.GatewayCall, None]:
        """Attaches a gateway and yields its calls, until it stops reading them.

        The first message has the token that its answers must contain.

        Raises:
            UsageError: an unknown kind, or too many gateways.
        """
        if kind not in GATEWAY_KINDS:
            raise UsageError(f"gateways lead to {', '.join(GATEWAY_KINDS)}, not to {kind[:32]!r}")
        if len(self._gateways) >= GATEWAYS_MAX:
            raise UsageError(f"{GATEWAYS_MAX} gateways are attached to this node already")
        token = secrets.token_bytes(TOKEN_BYTES)
        gateway = self._gateways[token] = _Gateway(kind)
        self._gateways_changed()
        logger.info("a gateway to %s is attached", kind)
        try:
            yield control_pb2.GatewayCall(attached=token)
            while True:
                while not gateway.unsent:
                    gateway.has_unsent.clear()
                    await gateway.has_unsent.wait()
                yield gateway.unsent.pop(next(iter(gateway.unsent)))
        finally:
            del self._gateways[token]
            for _, answer in gateway.pending.values():
                fail(answer, UnreachableError(f"the gateway to {kind} was disconnected"))
            self._gateways_changed()
            logger.info("the gateway to %s was disconnected", kind)

    def answer(self, answer: control_pb2.GatewayAnswer) -> None:
        """Delivers the answer to a call. It is ignored if the caller has given up."""
        gateway = self._gateways.get(answer.attached)
        if gateway is None or answer.id not in gateway.pending:
            return  # too late, or from another gateway
        _, waiting = gateway.pending[answer.id]
        if waiting.done():
            return
        if answer.HasField("refusal"):
            waiting.set_exception(_error_of(answer.refusal))
        else:
            waiting.set_result(answer.tensors)

    async def call(
        self,
        kind: str,
        expert: str,
        tensors: Sequence[Array],
        *,
        backward: bool,
        timeout_s: float,
    ) -> list[Array]:
        """Runs an expert of another system on tensors.

        Args:
            backward: `tensors` are the inputs, then the gradients of the outputs; returns the
                gradients of the inputs.

        Raises:
            UnreachableError: no gateway is attached, or timeout.
            RefusedError: the gateway or the expert's server refused, or sent an invalid answer.
            MalformedError: the tensors are invalid; do not retry.
            ResourceError: this node has too many pending calls.
        """
        from p2pnet.hops.tensors import pack_inline, unpack_inline

        size_bytes = sum(tensor.nbytes for tensor in tensors)
        if size_bytes > CALL_BYTES_MAX:
            raise MalformedError(
                f"a call to {expert} has {format_size(size_bytes)}, over the limit of "
                f"{format_size(CALL_BYTES_MAX)}: use smaller batches or more micro_batches"
            )
        gateway, number = self._least_busy(kind, size_bytes), next(self._numbers)
        answer: Answer = asyncio.get_running_loop().create_future()
        gateway.pending[number] = size_bytes, answer
        gateway.unsent[number] = control_pb2.GatewayCall(
            id=number,
            expert=expert,
            backward=backward,
            tensors=map(pack_inline, tensors),
            timeout_ms=int(timeout_s * 1000),
        )
        gateway.has_unsent.set()
        try:
            async with asyncio.timeout(timeout_s):
                return [unpack_inline(tensor) for tensor in await answer]
        except TimeoutError:
            raise UnreachableError(f"the gateway to {kind} did not answer in time") from None
        except MalformedError as error:
            if answer.exception() is error:
                raise
            raise RefusedError(f"{expert} returned an invalid tensor: {error}") from None
        finally:
            gateway.unsent.pop(number, None)
            del gateway.pending[number]

    def _least_busy(self, kind: str, size_bytes: int) -> _Gateway:
        """The gateway for a call of that size; raises UnreachableError, ResourceError."""
        able = [gateway for gateway in self._gateways.values() if gateway.kind == kind]
        if not able:
            raise UnreachableError(
                f"no gateway to {kind} is attached to this node: run `p2pnet gateway {kind}` "
                "beside it"
            )
        sizes = [
            size for gateway in self._gateways.values() for size, _ in gateway.pending.values()
        ]
        if len(sizes) >= PENDING_CALLS_MAX or sum(sizes) + size_bytes > PENDING_BYTES_MAX:
            raise ResourceError(f"this node has too many pending calls to {kind}: try again later")
        return min(able, key=lambda gateway: len(gateway.pending))

    def _gateways_changed(self) -> None:
        kinds = tuple(sorted({gateway.kind for gateway in self._gateways.values()}))
        if kinds != self._kinds:
            self._kinds = kinds
            self._changed(kinds)


def _error_of(refusal: common_pb2.Refusal) -> RefusedError | MalformedError:
    if meaning(refusal.code) is Meaning.NEVER:
        return MalformedError(refusal.detail)
    return RefusedError(refusal.detail, code=FAILED)
