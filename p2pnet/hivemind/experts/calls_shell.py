"""Calls to hivemind servers, and conversion between numpy arrays and hivemind's tensors.

Replaces hivemind's client (hivemind.moe.client.expert), which reads messages of any length into
memory, and streams only if the request is large, not if the answer is.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import closing
from typing import Any

import numpy as np
from hivemind.compression import (
    deserialize_tensor_stream,
    deserialize_torch_tensor,
    serialize_torch_tensor,
)
from hivemind.moe.client.expert import get_server_stub
from hivemind.p2p import P2P, P2PHandlerError, PeerID
from hivemind.p2p.p2p_daemon_bindings.control import DEFAULT_MAX_MSG_SIZE, MAX_UNARY_PAYLOAD_SIZE
from hivemind.proto import runtime_pb2
from hivemind.proto.p2pd_pb2 import RPCError
from hivemind.utils import MSGPackSerializer
from hivemind.utils.streaming import split_for_streaming

from p2pnet.base.tasks import cancel_all
from p2pnet.hivemind.experts.incoming_calls import NONE, Packed
from p2pnet.hivemind.experts.uids import CallError
from p2pnet.hops.tensors import Array

FRAME_BYTES_MAX = 2 * DEFAULT_MAX_MSG_SIZE  # hivemind sends half of it
INFO_BYTES_MAX = 1 << 20
SLACK_BYTES = 1 << 20  # allowed on top of a response's tensors, for headers and codebooks
_HANDLER = "ConnectionHandler"  # the name of hivemind's class is part of the protocol


async def ask_info(p2p: Any, peer_id: str, uid: str) -> object:
    """Fetches a server's description of an expert, which is untrusted and not yet validated.

    Raises:
        P2PHandlerError: the server failed. Also other hivemind errors, and ValueError.
    """
    stub = get_server_stub(p2p, PeerID.from_base58(peer_id))
    info = await stub.rpc_info(runtime_pb2.ExpertUID(uid=uid))
    if len(info.serialized_info) > INFO_BYTES_MAX:
        raise ValueError("the expert's description is too long")
    return MSGPackSerializer.loads(info.serialized_info)


async def call_expert(
    p2p: Any,
    peer_id: str,
    uid: str,
    tensors: Sequence[runtime_pb2.Tensor],
    *,
    backward: bool,
    size_bytes: int,
) -> list[Array]:
    """Calls a server's expert; returns its answer. Raises as `ask_info`.

    Args:
        backward: `tensors` are inputs and gradients of outputs; the answer is gradients.
        size_bytes: uncompressed size of the expected answer; more is refused.
    """
    peer, method = PeerID.from_base58(peer_id), "rpc_backward" if backward else "rpc_forward"
    if max(size_bytes, sum(len(tensor.buffer) for tensor in tensors)) <= MAX_UNARY_PAYLOAD_SIZE:
        call = getattr(get_server_stub(p2p, peer), method)
        reply = await call(runtime_pb2.ExpertRequest(uid=uid, tensors=tensors))
        return [deserialize_torch_tensor(tensor).numpy() for tensor in reply.tensors]
    _, reader, writer = await p2p.call_binary_stream_handler(peer, f"{_HANDLER}.{method}_stream")
    with closing(writer):
        sending = asyncio.create_task(_send(writer, uid, tensors))
        try:
            parts = _receive(reader, size_bytes + SLACK_BYTES)
            found = await deserialize_tensor_stream(parts)
            await sending
        finally:
            await cancel_all([sending])
    return [tensor.numpy() for tensor in found]


async def _send(
    writer: asyncio.StreamWriter, uid: str, tensors: Sequence[runtime_pb2.Tensor]
) -> None:
    for tensor in tensors:
        for part in split_for_streaming(tensor, DEFAULT_MAX_MSG_SIZE):
            await P2P.send_protobuf(runtime_pb2.ExpertRequest(uid=uid, tensors=[part]), writer)
    await P2P.send_protobuf(P2P.END_OF_STREAM, writer)


async def _receive(
    reader: asyncio.StreamReader, bytes_max: int
) -> AsyncIterator[Sequence[runtime_pb2.Tensor]]:
    """The parts of the answer's tensors, until the server closes the stream."""
    left_bytes = bytes_max
    while marker := await reader.read(1):
        header = await reader.readexactly(P2P.HEADER_LEN)
        size_bytes = int.from_bytes(header, P2P.BYTEORDER)
        left_bytes -= size_bytes
        if size_bytes > FRAME_BYTES_MAX or left_bytes < 0:
            raise ValueError("the answer is longer than expected")
        data = await reader.readexactly(size_bytes)
        if marker != P2P.MESSAGE_MARKER:
            raise P2PHandlerError(RPCError.FromString(data).message)
        yield runtime_pb2.ExpertResponse.FromString(data).tensors


logger = logging.getLogger(__name__)


def unpack(packed: Packed) -> Array:
    """Decodes a validated tensor. An uncompressed one is returned as a view of its bytes.

    Raises:
        CallError: its bytes do not match its compression.
    """
    if packed.compression == NONE:
        return np.frombuffer(packed.payload, packed.dtype).reshape(packed.shape)
    message = runtime_pb2.Tensor(
        buffer=bytes(packed.payload),
        size=packed.shape,
        dtype=packed.dtype,
        compression=packed.compression,
    )
    try:
        array: Array = deserialize_torch_tensor(message).numpy()
    except (IndexError, RuntimeError, TypeError, ValueError) as error:
        name = runtime_pb2.CompressionType.Name(packed.compression)
        raise CallError(f"a tensor is not valid {name}: {error}") from None
    return array


def pack(array: Array, compression: int) -> runtime_pb2.Tensor:
    """Encodes an array as a hivemind tensor, uncompressed if the codec fails on it."""
    if compression != NONE and array.dtype == np.float32:
        import torch

        try:
            # Not in place: UNIFORM_8BIT would lose the mean.
            return serialize_torch_tensor(torch.tensor(array), compression)
        except (RuntimeError, ValueError, ZeroDivisionError) as error:
            # hivemind's 8-bit codecs fail if all values are equal.
            logger.debug("a tensor is sent uncompressed: %s", error)
    return runtime_pb2.Tensor(
        buffer=array.tobytes(), size=array.shape, dtype=array.dtype.name, compression=NONE
    )
