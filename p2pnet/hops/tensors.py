"""Encodes tensors for the wire (raw, zstd, fp16, int8), and chooses a codec.

The payload is sent separately from the message, so nothing has to copy it. Nothing is allocated for
a peer's tensor before its size is checked: the product of the shape is bounded first, the payload
must then fill it exactly, and a decompressor never writes past it.

numpy has no bfloat16: such a tensor is decoded to uint16 with the same bits, and only the
message's dtype distinguishes it.

Codecs:

    raw    little-endian, row-major
    zstd   the same, compressed (RFC 8878)
    fp16   float32 as IEEE half precision, little-endian; relative error at most 2**-11
           (absolute error 2**-25 below 2**-14). Values beyond fp16's range are an error.
    int8   float32 in blocks of 256 values (the last may have fewer): a float32 scale,
           little-endian, then a signed byte q for each value, which is q * scale. The scale
           is the block's largest magnitude (absmax) / 127, rounded up to 17 significant
           bits, so every q * scale is exact and re-encoding changes nothing. Error at most
           0.501 scale, which is 0.4 % of absmax. This is the blockwise absmax quantization
           of Dettmers et al., "8-bit Optimizers" (2022), section 2.1.

fp16 and int8 are lossy, so they are used only if a network's spec asks for them, and only for
float32; other tensors are sent raw. `through` returns what the receiver will see.

`codec: auto` compares transfer times. A tensor of n bytes takes n/w raw, where w is the link's
bandwidth. Compressed it takes n/z + r n/w + n/u, where z and u are the compression and
decompression speeds, and r is the compression ratio. w is the maximum of recent delivery rates, as
in BBR's bottleneck estimate (Cardwell et al. 2016), since any other delay only lowers a rate. z and
r are measured by compressing an occasional sample.
"""

from __future__ import annotations

import hashlib
import io
import sys
from collections import deque
from collections.abc import Sequence
from typing import Any

import numpy as np
import zstandard

from p2pnet.base.core import keep_latest
from p2pnet.errors import MalformedError, UsageError
from p2pnet.graph.attestations import SHORT_DIGEST_BYTES
from p2pnet.hops.frames import Buffer as Buffer
from p2pnet.v1 import common_pb2 as pb

Array = np.ndarray[Any, np.dtype[Any]]

RAW = pb.CODEC_RAW
ZSTD = pb.CODEC_ZSTD
FP16 = pb.CODEC_FP16
INT8_CODEC = pb.CODEC_INT8
AUTO_CODEC = pb.CODEC_UNSPECIFIED  # raw or zstd, whichever is faster

BY_NAME = {"auto": AUTO_CODEC, "raw": RAW, "zstd": ZSTD, "fp16": FP16, "int8": INT8_CODEC}
LOSSY = ("fp16", "int8")

INT8_BLOCK = 256  # values per int8 block
_BLOCK_TYPE = np.dtype([("scale", "<f4"), ("values", "i1", (INT8_BLOCK,))])
_SCALE_BYTES = 4
_LOW_BITS = np.uint32(0x7F)  # cleared in a float32's 24 significant bits, which leaves 17
_HALF_MAX = 65504.0
_LARGEST = np.float32(126.99)  # less than a block's largest value divided by its scale

# The window size that every decompressor should support (RFC 8878, section 3.1.1.1.2):
# all that a peer can make us allocate beside the tensor itself.
_WINDOW_BYTES_MAX = 8 << 20
_LEVEL = 1
_FLOAT32 = np.dtype("<f4")


def codec_of(name: str) -> pb.Codec:
    """The codec of that name in a spec; "" is "auto"."""
    return BY_NAME[name or "auto"]


def applies(codec: pb.Codec, dtype: np.dtype[Any]) -> bool:
    """Whether a codec supports a dtype."""
    return codec in (RAW, ZSTD) or (codec in (FP16, INT8_CODEC) and dtype == _FLOAT32)


def through(array: Array, codec: str, noise: Array | None = None, grain: int = 1) -> Array:
    """The array after a round trip through a codec, exactly as a receiver will see it.

    `noise` has a number between -0.5 and 0.5 for each value, which `int8` adds for stochastic
    rounding; re-encoding the result needs no noise and changes nothing. With a larger `grain`, all
    values but a block's largest become multiples of that many quantization steps, which zstd
    compresses well.

    Raises:
        UsageError: the array has a value that the codec cannot represent.
    """
    chosen = codec_of(codec)
    if chosen not in (FP16, INT8_CODEC) or array.dtype != _FLOAT32:
        return array
    payload = (
        quantize_int8(flat(array), noise, grain)
        if chosen == INT8_CODEC
        else pack(flat(array), chosen)
    )
    return unpack(payload, chosen, _FLOAT32, array.nbytes).reshape(array.shape)


def flat(array: Array) -> Array:
    """The array as one little-endian, row-major dimension; a view where possible."""
    little = array if _is_little(array.dtype) else array.astype(array.dtype.newbyteorder("<"))
    return np.ascontiguousarray(little).reshape(-1)


def pack(values: Array, codec: pb.Codec) -> Buffer:
    """Encodes a flat array with a codec that supports its dtype; raw bytes are a view.

    Raises:
        UsageError: it has a value that the codec cannot represent.
    """
    if codec == RAW:
        return _bytes_of(values)
    if codec == ZSTD:
        return zstandard.ZstdCompressor(level=_LEVEL).compress(values.view(np.uint8).data)
    if codec == FP16:
        return _to_half(values)
    if codec == INT8_CODEC:
        return quantize_int8(values)
    raise ValueError(f"no codec {codec}")


def unpack(payload: Buffer, codec: pb.Codec, dtype: np.dtype[Any], size_bytes: int) -> Array:
    """Decodes a payload to a flat array of `size_bytes`; from a raw one, a view on it.

    Raises:
        MalformedError: the codec does not support the dtype, or the size is wrong.
    """
    if not applies(codec, dtype):
        raise MalformedError(f"codec {int(codec)} does not support {dtype.name} tensors")
    if codec == ZSTD:
        return np.frombuffer(decompressed(payload, size_bytes), dtype)
    expected_bytes = packed_bytes(size_bytes, codec)
    if len(payload) != expected_bytes:
        raise MalformedError(
            f"a tensor of {size_bytes} bytes has a payload of {len(payload)}, not {expected_bytes}"
        )
    if codec == RAW:
        return np.frombuffer(payload, dtype)
    if codec == FP16:
        return np.frombuffer(payload, "<f2").astype(dtype)
    return _dequantize_int8(payload, size_bytes // dtype.itemsize)


def packed_bytes(size_bytes: int, codec: pb.Codec) -> int:
    """The payload size for `size_bytes` raw bytes; for zstd the maximum (its compressBound)."""
    if codec == FP16:
        return size_bytes // 2
    if codec == INT8_CODEC:
        values = size_bytes // _FLOAT32.itemsize
        return values + _SCALE_BYTES * -(-values // INT8_BLOCK)
    if codec == ZSTD:
        return size_bytes + (size_bytes >> 8) + (128 << 10)
    return size_bytes


def _is_little(dtype: np.dtype[Any]) -> bool:
    return dtype.byteorder in "<|" or (dtype.isnative and sys.byteorder == "little")


def _to_half(values: Array) -> Buffer:
    with np.errstate(over="ignore"):
        halves = values.astype("<f2")
    if not np.isfinite(halves).all():
        worst = _worst(values)
        raise UsageError(
            f"a tensor contains {worst:g}, but fp16 ends at {_HALF_MAX:g}: choose another codec "
            "for it"
        )
    return _bytes_of(halves)


def quantize_int8(values: Array, noise: Array | None = None, grain: int = 1) -> Buffer:
    """The int8 payload of a flat array; see `through`."""
    blocks, tail = divmod(values.size, INT8_BLOCK)
    padded = np.zeros((blocks + bool(tail), INT8_BLOCK), _FLOAT32)
    padded.reshape(-1)[: values.size] = values
    absmax = np.maximum(padded.max(axis=1, initial=0.0), -padded.min(axis=1, initial=0.0))
    bits = (absmax / np.float32(127)).view(np.uint32)
    scales = ((bits + _LOW_BITS) & ~_LOW_BITS).view(_FLOAT32)
    with np.errstate(over="ignore", invalid="ignore"):
        fits = np.isfinite(scales * np.float32(127)).all()
    if not fits:
        raise UsageError(
            f"a tensor contains {_worst(values):g}, which int8 cannot represent: choose another "
            "codec for it"
        )
    out = np.empty(len(padded), _BLOCK_TYPE)
    out["scale"] = scales
    padded /= np.where(scales > 0, scales, np.float32(1))[:, None]
    if noise is not None:  # a block's largest value stays 127, since the scale depends on it
        inner = padded.reshape(-1)[: values.size]
        others = np.abs(inner) < _LARGEST
        if grain > 1:
            coarse = np.rint(inner / np.float32(grain) + noise) * np.float32(grain)
            np.copyto(inner, coarse, where=others)
        else:
            np.add(inner, noise, out=inner, where=others)
    out["values"] = np.clip(np.rint(padded, out=padded), -127, 127, out=padded)
    return _bytes_of(out)[: packed_bytes(values.nbytes, INT8_CODEC)]


def _dequantize_int8(payload: Buffer, count: int) -> Array:
    blocks, tail = divmod(count, INT8_BLOCK)
    out = np.empty(count, _FLOAT32)
    whole = np.frombuffer(payload, _BLOCK_TYPE, blocks)
    body = out[: blocks * INT8_BLOCK].reshape(blocks, INT8_BLOCK)
    np.multiply(whole["values"], _checked(whole["scale"])[:, None], out=body)
    if tail:
        at = blocks * _BLOCK_TYPE.itemsize
        scale = _checked(np.frombuffer(payload, "<f4", 1, at))
        last = np.frombuffer(payload, "i1", tail, at + _SCALE_BYTES)
        np.multiply(last, scale[0], out=out[blocks * INT8_BLOCK :])
    return out


def _checked(scales: Array) -> Array:
    with np.errstate(over="ignore", invalid="ignore"):
        if not (np.isfinite(scales * np.float32(128)) & (scales >= 0)).all():
            raise MalformedError("an int8 tensor has an invalid scale")
    return scales


def _worst(values: Array) -> float:
    wrong = values[~np.isfinite(values)]
    return float(wrong[0]) if wrong.size else float(values[np.abs(values).argmax()])


def _bytes_of(array: Array) -> memoryview:
    return array.view(np.uint8).reshape(-1).data if array.size else memoryview(b"")


def compressed(data: bytes) -> bytes | None:
    """Compresses arbitrary bytes with zstd; None if that would save little."""
    values = np.frombuffer(data, np.uint8)
    return bytes(pack(values, ZSTD)) if probe(values)[1] < _ZSTD_RATIO_MAX else None


def decompressed(payload: Buffer, size_bytes: int) -> bytearray:
    """Decompresses exactly `size_bytes` bytes of zstd frames, or raises MalformedError."""
    wrong = MalformedError(f"a compressed tensor does not decompress to {size_bytes} bytes")
    try:
        # Checked before allocating: a wrong stated size is refused at no cost.
        stated = zstandard.frame_content_size(payload)
        if stated not in (-1, size_bytes):
            raise wrong
        buffer = bytearray(size_bytes)
        view = memoryview(buffer)
        decompressor = zstandard.ZstdDecompressor(max_window_size=_WINDOW_BYTES_MAX)
        with decompressor.stream_reader(io.BytesIO(payload), read_across_frames=True) as reader:
            filled = 0
            while filled < size_bytes:
                count = reader.readinto(view[filled:])
                if count == 0:
                    raise wrong
                filled += count
            if reader.read(1):
                raise wrong
    except zstandard.ZstdError:
        raise wrong from None
    view.release()
    return buffer


TENSOR_DIMS_MAX = 16
TENSOR_BYTES_MAX = 1 << 30

_PROBE_BYTES = 64 << 10
_PROBE_BYTES_MIN = 1024
_ZSTD_RATIO_MAX = 0.7  # compressed/raw, below which zstd saves more time than it costs

_DTYPES: dict[pb.DType, np.dtype[Any]] = {
    pb.DTYPE_FLOAT32: np.dtype("<f4"),
    pb.DTYPE_FLOAT64: np.dtype("<f8"),
    pb.DTYPE_FLOAT16: np.dtype("<f2"),
    pb.DTYPE_BFLOAT16: np.dtype("<u2"),
    pb.DTYPE_INT64: np.dtype("<i8"),
    pb.DTYPE_INT32: np.dtype("<i4"),
    pb.DTYPE_UINT8: np.dtype("u1"),
    pb.DTYPE_BOOL: np.dtype("bool"),
}
# By dtype, since numpy computes `dtype.name` each time, which took most of `encode`'s time.
_BY_DTYPE = {dtype: value for value, dtype in _DTYPES.items() if value != pb.DTYPE_BFLOAT16}
_NAMES = {value: dtype.name for value, dtype in _DTYPES.items()} | {pb.DTYPE_BFLOAT16: "bfloat16"}


def encode(array: Array, codec: pb.Codec = RAW) -> tuple[pb.Tensor, Buffer]:
    """Encodes an array of any layout and byte order; returns the message and its payload.

    With AUTO_CODEC, zstd is used if it saves 30 % of a probe. Lossy codecs fall back to RAW for
    dtypes that they do not support. With RAW the payload is a view on a contiguous array, which
    must not change while it is used.

    Raises:
        ValueError: unsupported dtype, codec or number of dimensions.
        UsageError: it has a value that the codec cannot represent.
    """
    values = flat(array)
    if (dtype := _BY_DTYPE.get(values.dtype)) is None:
        raise ValueError(f"tensors of {array.dtype.name} cannot be sent")
    if array.ndim > TENSOR_DIMS_MAX:
        raise ValueError(f"a tensor has at most {TENSOR_DIMS_MAX} dimensions, not {array.ndim}")
    if codec == AUTO_CODEC:
        codec = ZSTD if probe(values)[1] < _ZSTD_RATIO_MAX else RAW
    elif codec in (FP16, INT8_CODEC) and not applies(codec, values.dtype):
        codec = RAW
    return pb.Tensor(dtype=dtype, shape=array.shape, codec=codec), pack(values, codec)


def decode(
    tensor: pb.Tensor, payload: Buffer | None, *, bytes_max: int = TENSOR_BYTES_MAX
) -> Array:
    """Decodes a message and its payload to a row-major array.

    From RAW it is a view on the payload, writable if that is; otherwise it has its own memory.
    `bytes_max` limits the array's size, not the payload's.

    Raises:
        MalformedError: unknown dtype or codec, too many dimensions, more than `bytes_max`, or a
            payload that is missing or does not fill the shape exactly.
    """
    size_bytes = raw_size(tensor, bytes_max)
    if payload is None:
        payload = b""
    if tensor.payload:
        raise MalformedError("a tensor has two payloads: beside its message and in it")
    dtype = _DTYPES[tensor.dtype]
    values = unpack(payload, tensor.codec, dtype, size_bytes)
    if tensor.dtype == pb.DTYPE_BOOL and size_bytes and values.view(np.uint8).max() > 1:
        raise MalformedError("a boolean tensor has bytes other than 0 and 1")
    array = values.reshape(tuple(tensor.shape))
    return array if sys.byteorder == "little" else array.astype(dtype.newbyteorder("="))


def encode_all(arrays: Sequence[Array]) -> tuple[list[pb.Tensor], Buffer]:
    """Encodes several arrays, RAW; returns their messages and the concatenated payload."""
    encoded = [encode(array) for array in arrays]
    if len(encoded) == 1:
        return [encoded[0][0]], encoded[0][1]  # without a copy
    return [head for head, _ in encoded], b"".join(payload for _, payload in encoded)


def decode_all(tensors: Sequence[pb.Tensor], payload: Buffer | None) -> list[Array]:
    """Decodes several messages with a concatenated RAW payload.

    Raises:
        MalformedError: as for `decode`, or bytes are left over.
    """
    whole = memoryview(b"" if payload is None else payload)
    arrays, start = [], 0
    for tensor in tensors:
        end = start + raw_size(tensor)
        arrays.append(decode(tensor, whole[start:end]))
        start = end
    if start != len(whole):
        raise MalformedError(f"received {len(whole)} bytes for tensors of {start} bytes")
    return arrays


def raw_size(tensor: pb.Tensor, bytes_max: int = TENSOR_BYTES_MAX) -> int:
    """The size in bytes of a message's array, without decoding it.

    Raises:
        MalformedError: unknown dtype, too many dimensions, or more than `bytes_max`.
    """
    dtype = _DTYPES.get(tensor.dtype)
    if dtype is None:
        raise MalformedError(f"a tensor has the unknown dtype {int(tensor.dtype)}")
    if len(tensor.shape) > TENSOR_DIMS_MAX:
        raise MalformedError(f"a tensor has {len(tensor.shape)} dimensions, over {TENSOR_DIMS_MAX}")
    size_bytes = dtype.itemsize
    for length in tensor.shape:
        # Each length is checked alone: a zero in the shape would hide the others in the product,
        # and numpy's integers overflow.
        if length > bytes_max:
            raise MalformedError(f"a tensor is larger than the {bytes_max} bytes allowed")
        size_bytes *= length
    if size_bytes > bytes_max:
        raise MalformedError(f"a tensor of {size_bytes} bytes is over the {bytes_max} allowed")
    return size_bytes


def probe(values: Array) -> tuple[int, float]:
    """Compresses the middle of a flat array; returns the bytes tried and compressed/raw."""
    raw = _bytes_of(values)
    if len(raw) < _PROBE_BYTES_MIN:
        return len(raw), 1.0
    middle = max(0, len(raw) // 2 - _PROBE_BYTES // 2)
    part = raw[middle : middle + _PROBE_BYTES]
    return len(part), len(pack(np.frombuffer(part, np.uint8), ZSTD)) / len(part)


def dtype_name(tensor: pb.Tensor) -> str:
    """The name of a message's dtype; "?" if it is unknown."""
    return _NAMES.get(tensor.dtype, "?")


def raw_bytes(array: Array) -> bytes:
    """The array as little-endian, row-major bytes: what RAW sends and digests cover."""
    return array.astype(array.dtype.newbyteorder("<"), copy=False).tobytes(order="C")


def digest_of(array: Array) -> bytes:
    """SHA-256 (32 bytes) of the raw bytes, without dtype and shape."""
    return hashlib.sha256(_bytes_of(flat(array))).digest()


def short_digest(array: Array) -> bytes:
    """The truncated digest of a tensor that hosts put in their attestations."""
    return digest_of(array)[:SHORT_DIGEST_BYTES]


# Choosing between raw and zstd

RATES_KEPT = 16
PEERS_MAX = 1024
EDGES_MAX = 4096
SAMPLE_EVERY = 64  # tensors per edge
MEASURED_BYTES_MIN = 64 << 10  # smaller tensors are useless for measuring bandwidth
QUICK_BYTES_MAX = 4 << 10  # up to this size a message measures the round-trip time
TIME_SHARE_MAX = 0.9  # compress only if it takes less than this share of the raw time
UNPACKS_FASTER = 3.0  # decompression speed / compression speed, per zstd's figures at level 1
WEIGHT = 0.25  # of a new sample in the moving average
ELAPSED_S_MIN = 50e-6


class CodecChooser:
    """Chooses raw or zstd by measured bandwidth, CPU speed and compression ratios."""

    def __init__(self) -> None:
        self._rates: dict[str, deque[float]] = {}  # bytes/s, by peer
        self._rtt_s: dict[str, float] = {}  # round-trip time, by peer
        self._pack_rate = 0.0  # bytes/s; 0: unknown
        self._edges: dict[str, tuple[float, int]] = {}  # compressed/raw, tensors to next sample

    def delivered(self, peer_id: str, size_bytes: int, elapsed_s: float) -> None:
        """Notes the round-trip time of a message to a peer."""
        rtt_s = self._rtt_s.get(peer_id, 0.0)
        if size_bytes <= QUICK_BYTES_MAX:
            nearest_s = min(rtt_s, elapsed_s) if rtt_s else elapsed_s
            keep_latest(self._rtt_s, peer_id, nearest_s, PEERS_MAX)
        elif size_bytes >= MEASURED_BYTES_MIN:
            rates = self._rates.get(peer_id) or deque[float](maxlen=RATES_KEPT)
            rates.append(size_bytes / max(elapsed_s - rtt_s, ELAPSED_S_MIN))
            keep_latest(self._rates, peer_id, rates, PEERS_MAX)

    def sampled(self, edge: str, size_bytes: int, left: float, elapsed_s: float) -> None:
        """Records that `size_bytes` of an edge's tensor compressed to the ratio `left` (0 to 1)."""
        if not size_bytes:
            return
        rate = size_bytes / max(elapsed_s, 1e-9)
        self._pack_rate = _moving_average(self._pack_rate, rate) if self._pack_rate else rate
        known = self._edges.get(edge)
        left = left if known is None else _moving_average(known[0], left)
        keep_latest(self._edges, edge, (left, SAMPLE_EVERY), EDGES_MAX)

    def wants_sample(self, peer_id: str, edge: str, size_bytes: int) -> bool:
        """Whether to compress a sample of the next tensor: it may change the choice."""
        if size_bytes < MEASURED_BYTES_MIN or not self._rates.get(peer_id):
            return False
        left, until = self._edges.get(edge, (0.0, 0))
        if until > 0:
            self._edges[edge] = left, until - 1
            return False
        # No sample if zstd would be slower even with a perfect ratio.
        if self._pack_rate and not self._gains(peer_id, 0.0):
            keep_latest(self._edges, edge, (left or 1.0, SAMPLE_EVERY), EDGES_MAX)
            return False
        return True

    def compresses(self, peer_id: str, edge: str, size_bytes: int) -> bool:
        """Whether to compress a tensor."""
        known = self._edges.get(edge)
        if size_bytes < MEASURED_BYTES_MIN or known is None or not self._rates.get(peer_id):
            return False
        return self._gains(peer_id, known[0])

    def _gains(self, peer_id: str, left: float) -> bool:
        if not self._pack_rate:
            return False
        raw_s = 1 / max(self._rates[peer_id])  # per byte
        packed_s = (1 + 1 / UNPACKS_FASTER) / self._pack_rate + left * raw_s
        return packed_s < TIME_SHARE_MAX * raw_s


def _moving_average(old: float, new: float) -> float:
    return (1 - WEIGHT) * old + WEIGHT * new


# Calls through gateways have each tensor's payload inside its message.


def pack_inline(array: Array) -> pb.Tensor:
    """Encodes an array with its payload inside; raises ValueError for an unsupported dtype."""
    tensor, payload = encode(array)
    tensor.payload = bytes(payload)
    return tensor


def unpack_inline(tensor: pb.Tensor, *, bytes_max: int = TENSOR_BYTES_MAX) -> Array:
    """Decodes such a message; the array shares its memory. Raises MalformedError."""
    head = pb.Tensor(dtype=tensor.dtype, shape=tensor.shape, codec=tensor.codec)
    return decode(head, tensor.payload, bytes_max=bytes_max)
