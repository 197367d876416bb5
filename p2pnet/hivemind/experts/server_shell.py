"""Serves experts to hivemind's clients: unary calls and streams, with limits on memory and time.

hivemind's own stream handlers read messages of any length into memory. They also close a refused
stream while the caller is still sending, so the caller never learns the reason.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Any

import torch
from google.protobuf.message import DecodeError
from hivemind.p2p import P2P, P2PContext
from hivemind.p2p.p2p_daemon import DEFAULT_MAX_MSG_SIZE
from hivemind.proto import runtime_pb2
from hivemind.proto.p2pd_pb2 import RPCError
from hivemind.utils import MSGPackSerializer
from hivemind.utils.streaming import split_for_streaming
from hivemind.utils.tensor_descr import BatchTensorDescriptor

from p2pnet.base.redaction import redacted
from p2pnet.base.units import format_size
from p2pnet.graph.settings import DTYPE, FORWARD_ONLY
from p2pnet.hivemind.experts.calls_shell import FRAME_BYTES_MAX, pack, unpack
from p2pnet.hivemind.experts.incoming_calls import (
    NONE,
    AdmissionControl,
    Packed,
    Reservation,
    TensorAssembler,
)
from p2pnet.hivemind.experts.offered_network import OfferedNetwork
from p2pnet.hivemind.experts.uids import CallError, Expert, Slot
from p2pnet.hops.tensors import Array

logger = logging.getLogger(__name__)

READ_CALL_S = 60.0  # to receive a whole call
WRITE_S = 60.0
REFUSAL_S = 5.0  # for a refused caller to read the refusal and stop sending
DRAIN_BYTES_MAX = 64 << 20


async def answer_stream(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, begin: Callable[[], _Stream]
) -> None:
    """Answers or refuses the one call of a stream."""
    with closing(writer):
        try:
            try:
                call = begin()
            except CallError as error:  # too many calls are open to spend time draining this one
                await _refuse(writer, error)
                return
            with closing(call):
                try:
                    await _read(reader, call)
                    await _write(writer, await call.answer())
                except CallError as error:
                    await _refuse(writer, error)
                    await _discard(reader)
        except (OSError, EOFError, TimeoutError) as error:
            logger.debug("a caller disconnected or timed out: %s", error)


async def _read(reader: asyncio.StreamReader, call: _Stream) -> None:
    """Passes messages to `call` until the caller ends the stream."""
    try:
        async with asyncio.timeout(READ_CALL_S):
            while await reader.readexactly(1) == P2P.MESSAGE_MARKER:
                header = await reader.readexactly(P2P.HEADER_LEN)
                size_bytes = int.from_bytes(header, P2P.BYTEORDER)
                if size_bytes > FRAME_BYTES_MAX:
                    raise CallError(
                        f"a message has {format_size(size_bytes)}, the limit is "
                        f"{format_size(FRAME_BYTES_MAX)}: split it"
                    )
                call.expect(size_bytes)
                # Not assigned to a variable, which would keep it in memory until the next one.
                call.receive(
                    runtime_pb2.ExpertRequest.FromString(await reader.readexactly(size_bytes))
                )
    except TimeoutError:
        raise CallError(f"the call was not complete within {READ_CALL_S:g} s") from None
    except DecodeError:
        raise CallError("a message is not a valid hivemind message") from None


async def _write(
    writer: asyncio.StreamWriter, responses: Iterable[runtime_pb2.ExpertResponse]
) -> None:
    async with asyncio.timeout(WRITE_S):
        for response in responses:
            await P2P.send_protobuf(response, writer)


async def _refuse(writer: asyncio.StreamWriter, error: CallError) -> None:
    async with asyncio.timeout(REFUSAL_S):
        await P2P.send_protobuf(RPCError(message=redacted(str(error))), writer)


async def _discard(reader: asyncio.StreamReader) -> None:
    """Reads until the caller hangs up; closing earlier could discard the refusal."""
    discarded = 0
    async with asyncio.timeout(REFUSAL_S):
        while discarded < DRAIN_BYTES_MAX and (data := await reader.read(1 << 16)):
            discarded += len(data)


UIDS_LISTED = 5
OVERHEAD_BYTES_MAX = 64 << 10  # allowed per message on top of a tensor's bytes
# hivemind silently drops larger answers.
ANSWER_BYTES_MAX = DEFAULT_MAX_MSG_SIZE - (64 << 10)


class ConnectionHandler:
    """hivemind's service for calling experts. Its class name is part of the protocol."""

    def __init__(self, compression: int = NONE) -> None:
        self.experts: Mapping[str, tuple[OfferedNetwork, Expert]] = {}  # offered now, by uid
        self._compression = compression
        self._admission = AdmissionControl()

    async def add_p2p_handlers(self, p2p: P2P) -> None:
        """Starts answering calls through this daemon. As in hivemind's `ServicerBase`."""
        await p2p.add_protobuf_handler(_name("info"), self._info, runtime_pb2.ExpertUID)
        for kind, backward in (("forward", False), ("backward", True)):
            unary = partial(self._unary, backward=backward)
            stream = partial(self._stream, backward=backward)
            await p2p.add_protobuf_handler(_name(kind), unary, runtime_pb2.ExpertRequest)
            await p2p.add_binary_stream_handler(_name(f"{kind}_stream"), stream)

    async def _info(
        self, request: runtime_pb2.ExpertUID, context: P2PContext
    ) -> runtime_pb2.ExpertInfo:
        _, expert = self.find(request.uid, backward=False)
        outputs = tuple(self._descriptor(slot) for slot in expert.outputs)
        info = {
            "forward_schema": (tuple(self._descriptor(slot) for slot in expert.inputs), {}),
            "outputs_schema": outputs[0] if len(outputs) == 1 else outputs,
            "keyword_names": (),
        }
        return runtime_pb2.ExpertInfo(serialized_info=MSGPackSerializer.dumps(info))

    async def _unary(
        self, request: runtime_pb2.ExpertRequest, context: P2PContext, *, backward: bool
    ) -> runtime_pb2.ExpertResponse:
        """Handles a unary call."""
        network, expert = self.find(request.uid, backward)
        assembler = TensorAssembler(expert, backward=backward)
        for tensor in request.tensors:
            assembler.add(tensor)
        answer = runtime_pb2.ExpertResponse(
            tensors=await self.answer(network, expert, assembler, backward)
        )
        size_bytes = answer.ByteSize()
        if size_bytes > ANSWER_BYTES_MAX:
            raise CallError(
                f"the answer of expert {expert.uid} has {format_size(size_bytes)}, hivemind's "
                f"limit is {format_size(ANSWER_BYTES_MAX)}: call it with fewer samples"
            )
        return answer

    async def _stream(
        self, info: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, backward: bool
    ) -> None:
        """Handles a streamed call."""
        admit = partial(self._admission.enter, str(info.peer_id))
        await answer_stream(reader, writer, lambda: _Stream(self, admit(), backward))

    def find(self, uid: str, backward: bool) -> tuple[OfferedNetwork, Expert]:
        """The expert for a call; raises CallError if it is unknown or its owner forbids this."""
        if uid not in self.experts:
            some = ", ".join(list(self.experts)[:UIDS_LISTED]) or "none"
            more = ", …" if len(self.experts) > UIDS_LISTED else ""
            raise CallError(f"this gateway has no expert {uid[:200]!r}, only {some}{more}")
        network, expert = self.experts[uid]
        if backward and expert.backward == FORWARD_ONLY:
            raise CallError(expert.refusal)
        return network, expert

    async def answer(
        self, network: OfferedNetwork, expert: Expert, assembler: TensorAssembler, backward: bool
    ) -> Sequence[runtime_pb2.Tensor]:
        """The expert's answer to a call; raises CallError."""
        try:
            tensors = [await self._unpacked(packed) for packed in assembler.done()]
            run = network.backward if backward else network.forward
            return [await self._packed(array) for array in await run(expert, tensors)]
        except CallError:
            raise
        except Exception:
            logger.exception("a call of expert %s failed", expert.uid)
            raise CallError(f"expert {expert.uid} failed: internal error of the gateway") from None

    # Codecs take milliseconds, so they run in threads.

    async def _unpacked(self, packed: Packed) -> Array:
        if packed.compression == NONE:
            return unpack(packed)
        return await asyncio.to_thread(unpack, packed)

    async def _packed(self, array: Array) -> runtime_pb2.Tensor:
        if self._compression == NONE:
            return pack(array, NONE)
        return await asyncio.to_thread(pack, array, self._compression)

    def _descriptor(self, slot: Slot) -> BatchTensorDescriptor:
        return BatchTensorDescriptor(
            *slot.spec.shape,
            dtype=getattr(torch, slot.spec.dtype),
            compression=self._compression if slot.spec.dtype == DTYPE else NONE,
        )


class _Stream:
    """One streamed call. Its methods refuse the call by raising CallError."""

    def __init__(
        self, handler: ConnectionHandler, reservation: Reservation, backward: bool
    ) -> None:
        self._handler = handler
        self._reservation = reservation
        self._backward = backward
        self._uid = ""
        self._found: tuple[OfferedNetwork, Expert, TensorAssembler] | None = None

    def expect(self, size_bytes: int) -> None:
        """Refuses a message that exceeds the call's tensors or the gateway's memory."""
        held_bytes = 0
        if self._found is not None:
            assembler = self._found[2]
            if size_bytes > assembler.room_bytes + OVERHEAD_BYTES_MAX:
                raise CallError(
                    f"a message has {format_size(size_bytes)}, but the tensors of this call to "
                    f"{self._uid} need only {format_size(assembler.room_bytes)} more"
                )
            held_bytes = assembler.size_bytes
        self._reservation.hold(max(size_bytes, held_bytes))

    def receive(self, request: runtime_pb2.ExpertRequest) -> None:
        """Keeps the tensors' bytes. The first header shows how much memory the call needs."""
        if self._found is None:
            self._uid = request.uid
            network, expert = self._handler.find(request.uid, self._backward)
            self._found = network, expert, TensorAssembler(expert, backward=self._backward)
        if request.uid != self._uid:
            raise CallError(f"one call names two experts, {self._uid} and {request.uid[:200]}")
        assembler = self._found[2]
        for tensor in request.tensors:
            assembler.add(tensor)
        self._reservation.hold(assembler.size_bytes)

    async def answer(self) -> Iterable[runtime_pb2.ExpertResponse]:
        """The answer, split into messages that hivemind can send."""
        if self._found is None:
            raise CallError("the call is empty: it needs an expert's uid and tensors")
        tensors = await self._handler.answer(*self._found, self._backward)
        return (
            runtime_pb2.ExpertResponse(tensors=[part])
            for tensor in tensors
            for part in split_for_streaming(tensor, DEFAULT_MAX_MSG_SIZE)
        )

    def close(self) -> None:
        """Releases the memory that is reserved for it."""
        self._reservation.leave()


def _name(method: str) -> str:
    return f"{ConnectionHandler.__name__}.rpc_{method}"
