"""Parsing a stock server's expert schema, and validating calls against it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from p2pnet.errors import MalformedError, RefusedError
from p2pnet.hivemind.experts.remote_experts import Schema, TensorFormat, check, read_schema

UID = "ffn.0"


@dataclass(frozen=True)
class Descriptor:
    """As hivemind's BatchTensorDescriptor."""

    size: Any = (None, 8)
    dtype: Any = "torch.float32"
    compression: Any = 0


def info(
    takes: Any = ((Descriptor(),), {}), gives: Any = Descriptor((None, 5)), **more: Any
) -> Any:
    return {"forward_schema": takes, "outputs_schema": gives, "keyword_names": (), **more}


def test_a_schema() -> None:
    schema = read_schema(UID, info(gives=(Descriptor((None, 3, 5), compression=2),)))
    assert schema == Schema(TensorFormat((8,), 0), TensorFormat((3, 5), 2))
    assert schema.asked(backward=True) == (schema.takes, schema.gives)
    assert schema.answered(backward=True) == schema.takes
    assert schema.answered(backward=False) == schema.gives
    assert schema.gives.size_bytes == 60


@pytest.mark.parametrize(
    ("schema_info", "why"),
    [
        (info(takes=((Descriptor(), Descriptor()), {})), "takes 2 tensors"),
        (info(takes=((Descriptor(),), {"mask": Descriptor()})), "takes 2 tensors"),
        (info(gives=(Descriptor(), Descriptor())), "returns 2 tensors"),
        (info(gives=()), "returns 0 tensors"),
        (info(keyword_names=("mask",)), "keyword arguments"),
        (info(takes=((Descriptor(dtype="torch.int64"),), {})), "uses int64"),
    ],
)
def test_unsupported_experts_are_refused(schema_info: Any, why: str) -> None:
    with pytest.raises(MalformedError, match=why):
        read_schema(UID, schema_info)


@pytest.mark.parametrize(
    "schema_info",
    [
        [],
        None,
        info(gives=Descriptor((2, 8))),
        info(gives=Descriptor(())),
        info(gives=Descriptor((None,) + (1,) * 9)),
        info(gives=Descriptor((None, -1))),
        info(gives=Descriptor((None, 1.5))),
        info(gives=Descriptor((None, 2**31))),
        info(gives=Descriptor("ab")),
        info(gives=Descriptor(compression="NONE")),
        info(gives=Descriptor(compression=65)),
        info(gives="nothing"),
    ],
)
def test_an_invalid_schema_is_refused(schema_info: Any) -> None:
    with pytest.raises(RefusedError, match="sent an invalid schema"):
        read_schema(UID, schema_info)


def test_unbounded_nesting_is_cut_off() -> None:
    deep: Any = Descriptor()
    for _ in range(100):
        deep = (deep,)
    with pytest.raises(MalformedError, match="returns 0 tensors"):
        read_schema(UID, info(gives=deep))


SCHEMA = Schema(TensorFormat((8,), 0), TensorFormat((5,), 0))


def test_matching_calls_pass() -> None:
    check(UID, SCHEMA, [(4, 8)], backward=False)
    check(UID, SCHEMA, [(4, 8), (4, 5)], backward=True)


@pytest.mark.parametrize(
    ("shapes", "backward", "why"),
    [
        ([(4, 7)], False, r"takes float32\[8\] per sample, not float32\[7\]"),
        ([(4, 8, 1)], False, "takes"),
        ([(0, 8)], False, "takes"),
        ([()], False, "takes"),
        ([(4, 8), (4, 6)], True, r"returns float32\[5\] per sample, not float32\[6\]"),
        ([(4, 8), (3, 5)], True, "returns"),
        ([(4, 8)], True, "needs 2 tensors, not 1"),
        ([], False, "needs 1 tensors, not 0"),
    ],
)
def test_mismatched_calls_are_refused_locally(shapes: Any, backward: bool, why: str) -> None:
    with pytest.raises(MalformedError, match=why):
        check(UID, SCHEMA, shapes, backward=backward)
