"""Parses the schema of a hivemind server's expert, and validates calls against it. Sans-I/O.

A HivemindExpert has one input and one output, float32, batch first. A server may never answer a
call that does not match its schema (hivemind.moe.client.expert), so calls are validated first.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from p2pnet.errors import MalformedError, RefusedError

DTYPE, FLOAT_BYTES = "float32", 4
DIMS_MAX = 8
LENGTH_MAX = 2**31 - 1
COMPRESSION_MAX = 64


@dataclass(frozen=True, slots=True)
class TensorFormat:
    """A tensor of an expert: the shape of a sample, and the compression its server asks for."""

    shape: tuple[int, ...]
    compression: int

    @property
    def size_bytes(self) -> int:
        """Size of one uncompressed sample."""
        return math.prod(self.shape) * FLOAT_BYTES


@dataclass(frozen=True, slots=True)
class Schema:
    """The input and the output of an expert."""

    takes: TensorFormat
    gives: TensorFormat

    def asked(self, backward: bool) -> tuple[TensorFormat, ...]:
        """The tensors to send, in order."""
        return (self.takes, self.gives) if backward else (self.takes,)

    def answered(self, backward: bool) -> TensorFormat:
        """The tensor that comes back."""
        return self.takes if backward else self.gives


def read_schema(uid: str, info: object) -> Schema:
    """Parses the answer of `rpc_info`, which is untrusted.

    Raises:
        MalformedError: the expert cannot be used in a network.
        RefusedError: this is not a schema.
    """
    if not isinstance(info, Mapping):
        raise RefusedError(f"the server of {uid} sent an invalid schema")
    takes = list(_flat(info.get("forward_schema"), 0))
    gives = list(_flat(info.get("outputs_schema"), 0))
    if info.get("keyword_names"):
        raise MalformedError(f"{uid} has keyword arguments, which HivemindExpert does not support")
    for what, forms in (("takes", takes), ("returns", gives)):
        if len(forms) != 1:
            raise MalformedError(
                f"{uid} {what} {len(forms)} tensors, but HivemindExpert supports only one"
            )
    return Schema(_form(uid, takes[0]), _form(uid, gives[0]))


def check(uid: str, schema: Schema, shapes: Sequence[tuple[int, ...]], *, backward: bool) -> None:
    """Raises MalformedError if float32 tensors of these shapes do not match the schema."""
    wanted = schema.asked(backward)
    if len(shapes) != len(wanted):
        raise MalformedError(f"this call to {uid} needs {len(wanted)} tensors, not {len(shapes)}")
    for shape, form, takes in zip(shapes, wanted, ("takes", "returns"), strict=False):
        if shape[1:] != form.shape or not shape or not shape[0] or shape[0] != shapes[0][0]:
            raise MalformedError(
                f"the hivemind expert {uid} {takes} {DTYPE}{list(form.shape)} per sample, "
                f"not {DTYPE}{list(shape[1:])}"
            )


def _flat(nested: object, depth: int) -> Iterator[Any]:
    """The leaves of tuples, lists and dicts, like hivemind's `nested_flatten`."""
    if depth > 4:
        return
    if isinstance(nested, tuple | list):
        for item in nested[:DIMS_MAX]:
            yield from _flat(item, depth + 1)
    elif isinstance(nested, Mapping):
        for _, item in sorted(nested.items(), key=lambda pair: str(pair[0]))[:DIMS_MAX]:
            yield from _flat(item, depth + 1)
    elif nested is not None:
        yield nested


def _form(uid: str, leaf: Any) -> TensorFormat:
    """Parses a BatchTensorDescriptor, whose first dimension, the batch, is None."""
    size, compression = getattr(leaf, "size", None), getattr(leaf, "compression", None)
    dtype = str(getattr(leaf, "dtype", "")).removeprefix("torch.")
    if not (
        isinstance(size, tuple) and 1 < len(size) <= DIMS_MAX + 1 and size[0] is None
        and all(type(length) is int and 0 < length <= LENGTH_MAX for length in size[1:])
        and isinstance(compression, int) and 0 <= compression <= COMPRESSION_MAX
    ):  # fmt: skip
        raise RefusedError(f"the server of {uid} sent an invalid schema")
    if dtype != DTYPE:
        raise MalformedError(f"{uid} uses {dtype[:32]}, but HivemindExpert supports only {DTYPE}")
    return TensorFormat(tuple(size[1:]), int(compression))
