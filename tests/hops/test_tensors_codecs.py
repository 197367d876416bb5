"""Lossy codecs: bounded errors, `through` matches the receiver, and bad input is rejected."""

from __future__ import annotations

import struct

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from scale import examples

from p2pnet.errors import MalformedError, UsageError
from p2pnet.hops import tensors
from p2pnet.hops.tensors import (
    BY_NAME,
    FP16,
    INT8_BLOCK,
    INT8_CODEC,
    LOSSY,
    RAW,
    Array,
    decode,
    encode,
    through,
)
from p2pnet.v1 import common_pb2 as pb

SIZES = (0, 1, 255, 256, 257, 1000, 4096)


def noise(size: int, scale: float = 1.0) -> Array:
    return (np.random.default_rng(size).standard_normal(size) * scale).astype(np.float32)


def sent(array: Array, codec: str) -> Array:
    message, payload = encode(array, tensors.codec_of(codec))
    assert message.codec == BY_NAME[codec]
    assert len(payload) == tensors.packed_bytes(array.nbytes, message.codec)
    return decode(message, bytes(payload))


@pytest.mark.parametrize("codec", LOSSY)
@pytest.mark.parametrize("size", SIZES)
def test_through_matches_what_a_receiver_decodes(codec: str, size: int) -> None:
    array = noise(size)
    assert through(array, codec).tobytes() == sent(array, codec).tobytes()
    again = through(through(array, codec), codec)
    assert again.tobytes() == through(array, codec).tobytes()


def test_coarse_grain_uses_few_levels_without_bias() -> None:
    array, grain = noise(400 * INT8_BLOCK), 18
    random = np.random.default_rng(0).random(array.size, np.float32) - np.float32(0.5)
    coarse = through(array, "int8", random, grain)
    assert through(coarse, "int8").tobytes() == coarse.tobytes()
    steps = (
        coarse.reshape(-1, INT8_BLOCK)
        / (np.abs(coarse).reshape(-1, INT8_BLOCK).max(axis=1) / 127)[:, None]
    )
    assert {abs(round(float(step))) for step in np.unique(steps)} == {*range(0, 127, grain), 127}
    assert abs(float((coarse * array).sum() / (array * array).sum()) - 1) < 0.005


floats = st.floats(width=32, allow_nan=False, allow_infinity=False, min_value=-6e4, max_value=6e4)


@examples(75, as_written=300)
@given(st.lists(floats, max_size=3 * INT8_BLOCK))
def test_errors_are_bounded_and_happen_once(values: list[float]) -> None:
    array = np.array(values, np.float32)
    half = through(array, "fp16")
    assert (np.abs(half - array) <= np.maximum(np.abs(array) * 2.0**-11, 2.0**-25)).all()
    assert half.tobytes() == through(half, "fp16").tobytes()
    eight = through(array, "int8")
    for at in range(0, array.size, INT8_BLOCK):
        block = array[at : at + INT8_BLOCK].astype(np.float64)
        absmax = np.abs(block).max()
        error = np.abs(eight[at : at + INT8_BLOCK] - block).max()
        assert error <= absmax / 127 * 0.501 + 127 * 2.0**-142
    assert eight.tobytes() == through(eight, "int8").tobytes()


def test_the_bytes_of_int8_are_pinned() -> None:
    array = np.zeros(INT8_BLOCK + 2, np.float32)
    array[0], array[1], array[INT8_BLOCK] = 127.0, -1.0, -2.0
    _, payload = encode(array, INT8_CODEC)
    assert len(payload) == 4 + INT8_BLOCK + 4 + 2
    assert bytes(payload[:6]) == struct.pack("<fbb", 1.0, 127, -1)
    scale, first, second = struct.unpack("<fbb", bytes(payload[4 + INT8_BLOCK :]))
    assert (first, second) == (-127, 0)
    assert scale == pytest.approx(2 / 127, rel=2**-16)
    assert scale * 127 >= 2


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("codec", LOSSY)
def test_sender_refuses_non_finite_values(codec: str, bad: float) -> None:
    array = noise(300)
    array[270] = bad
    with pytest.raises(UsageError, match="choose another codec"):
        through(array, codec)
    assert np.array_equal(sent(array, "raw"), array, equal_nan=True)


def test_error_names_a_value_beyond_fp16() -> None:
    array = noise(10)
    array[3] = -70_000
    with pytest.raises(UsageError, match=r"-70000, but fp16 ends at 65504"):
        through(array, "fp16")
    assert through(array, "int8")[3] == pytest.approx(-70_000, rel=1e-4)
    with pytest.raises(UsageError, match="int8"):
        through(np.full(3, np.finfo(np.float32).max), "int8")


@pytest.mark.parametrize("codec", LOSSY)
@pytest.mark.parametrize("name", ["int64", "float64", "bool"])
def test_other_dtypes_are_never_changed(codec: str, name: str) -> None:
    array = np.arange(300).astype(name)
    assert through(array, codec) is array
    message, payload = encode(array, BY_NAME[codec])
    assert message.codec == RAW
    assert np.array_equal(decode(message, payload), array)


def forged(payload: bytes, codec: pb.Codec, count: int, dtype: int = pb.DTYPE_FLOAT32) -> None:
    tensor = pb.Tensor(dtype=dtype, shape=[count], codec=codec)  # type: ignore[arg-type]
    with pytest.raises(MalformedError):
        decode(tensor, payload, bytes_max=1 << 20)


@pytest.mark.parametrize("scale", [np.nan, np.inf, -1.0, 3.3e38])
def test_invalid_scales_are_rejected(scale: float) -> None:
    forged(struct.pack("<f", scale) + b"\x7f" * 3, INT8_CODEC, 3)
    forged(struct.pack("<f", scale) + b"\x7f" * INT8_BLOCK, INT8_CODEC, INT8_BLOCK)


def test_payloads_of_the_wrong_size_are_rejected() -> None:
    for count in (1, 255, 256, 257):
        for codec in (FP16, INT8_CODEC):
            right = tensors.packed_bytes(4 * count, codec)
            forged(b"\0" * (right - 1), codec, count)
            forged(b"\0" * (right + 1), codec, count)
    forged(b"\0" * 6, FP16, 3, pb.DTYPE_INT32)
    forged(b"\0" * 7, INT8_CODEC, 3, pb.DTYPE_FLOAT16)


@examples(50, as_written=200)
@given(
    st.sampled_from([FP16, INT8_CODEC]),
    st.integers(0, 600),
    st.binary(max_size=1300),
    st.booleans(),
)
def test_garbage_is_malformed_or_fits(
    codec: pb.Codec, count: int, payload: bytes, fit: bool
) -> None:
    if fit:
        size = tensors.packed_bytes(4 * count, codec)
        payload = (payload * (size // max(len(payload), 1) + 1))[:size].ljust(size, b"\1")
    tensor = pb.Tensor(dtype=pb.DTYPE_FLOAT32, shape=[count], codec=codec)
    try:
        array = decode(tensor, payload)
    except MalformedError:
        return
    assert array.shape == (count,)
    if codec == INT8_CODEC:
        assert np.isfinite(array).all()
