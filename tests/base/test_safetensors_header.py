"""Headers have the bytes of the safetensors library, and a damaged one raises only ValueError."""

from __future__ import annotations

import io

import numpy as np
import pytest
import safetensors.numpy

from p2pnet.base.safetensors_header import NUMPY_DTYPES, encode_header, parse_header, read_header

ARRAYS = {
    f"{label}.größe": np.arange(6).astype(dtype).reshape(2, 3)
    for label, dtype in NUMPY_DTYPES.items()
} | {"scalar": np.array(1.5), "empty": np.empty((0, 4), np.float32)}
FILE = safetensors.numpy.save(ARRAYS, {"step": "7"})


def test_entries_locate_the_librarys_tensors() -> None:
    header = read_header(io.BytesIO(FILE))
    assert (header.metadata, header.tensors.keys()) == ({"step": "7"}, ARRAYS.keys())
    for name, (dtype, shape, offset, size_bytes) in header.tensors.items():
        found = np.frombuffer(FILE[offset : offset + size_bytes], NUMPY_DTYPES[dtype])
        np.testing.assert_array_equal(found.reshape(shape), ARRAYS[name], strict=True)


def test_encoded_header_equals_the_librarys() -> None:
    header = parse_header(FILE)
    listed = [(n, e.dtype, e.shape, ARRAYS[n].itemsize) for n, e in header.tensors.items()]
    assert encode_header(listed, header.metadata) == FILE[: header.body_offset]


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"\xff",
        b"[]",
        b'{"x":1}',
        b'{"__metadata__":[1]}',
        b'{"x":{"dtype":"U8","shape":[1]}}',
        b'{"x":{"dtype":"U8","shape":[1.5],"data_offsets":[0,1]}}',
        pytest.param(b"[" * 100_000, id="deep"),
    ],
)
def test_invalid_header_is_refused(text: bytes) -> None:
    with pytest.raises(ValueError, match="no valid header"):
        parse_header(len(text).to_bytes(8, "little") + text)


@pytest.mark.parametrize("start", [b"", FILE[:20], b"\xff" * 20], ids=["empty", "cut", "huge"])
def test_header_beyond_the_file_is_refused(start: bytes) -> None:
    with pytest.raises(ValueError, match="too long"):
        read_header(io.BytesIO(start))
