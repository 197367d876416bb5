"""Fuzz targets for input from a hivemind swarm; see `fuzz.parsers`.

They cover introductions to a p2pnet swarm, calls of experts, and a server's schema of its experts.
hivemind itself cannot be imported into this process, so its messages are built here field by field.
"""

from __future__ import annotations

import json
from random import Random
from types import SimpleNamespace
from typing import Any

from dht_samples import OWNER, WALL_MS
from fuzz.mutations import mutated, scrambled
from fuzz.parsers import Parser, stateless, written
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

from p2pnet.base import keys
from p2pnet.bootstrap.introduction import MAIN, make_introduction, open_introduction
from p2pnet.errors import ForgedError, MalformedError, RefusedError
from p2pnet.graph.settings import TensorSpec
from p2pnet.hivemind.experts.incoming_calls import COMPRESSIONS, TensorAssembler
from p2pnet.hivemind.experts.remote_experts import read_schema
from p2pnet.hivemind.experts.uids import CallError, Expert, Slot
from p2pnet.v1 import control_pb2

# Introductions

SIGNED = make_introduction(
    OWNER,
    name=MAIN,
    addrs=("/ip4/203.0.113.7/tcp/4001", "/dns4/a.example/tcp/1"),
    kad_protocol="/p2pnet/kad/1.0.0",
    valid_s=60,
    wall_ms=WALL_MS,
)
INTRODUCTION = written(SIGNED)


def introduction_frame(rng: Random) -> bytes:
    """A signed introduction; mutations are inside the signature too."""
    if rng.random() < 0.4:
        return mutated(rng, (INTRODUCTION,))
    wrong = scrambled(rng, control_pb2.Introduction.FromString(SIGNED.payload))
    return written(OWNER.sign(keys.INTRODUCTION, written(wrong)))


def read_introduction(data: bytes) -> None:
    """Parses it as a bootstrapping node does."""
    found = open_introduction(data, MAIN, WALL_MS)
    assert found.addrs
    assert all(addr.endswith(f"/p2p/{found.peer_id}") for addr in found.addrs)


# Calls of experts: ExpertRequest of hivemind/proto/runtime.proto


def _runtime() -> tuple[Any, Any]:
    kind = descriptor_pb2.FieldDescriptorProto
    once, often = kind.LABEL_OPTIONAL, kind.LABEL_REPEATED
    file = descriptor_pb2.FileDescriptorProto(name="runtime", package="fuzz", syntax="proto3")
    tensor = file.message_type.add(name="Tensor")
    for name, number, type_, label in (
        ("buffer", 1, kind.TYPE_BYTES, once),
        ("size", 2, kind.TYPE_UINT32, often),
        ("requires_grad", 3, kind.TYPE_BOOL, once),
        ("dtype", 4, kind.TYPE_STRING, once),
        ("compression", 5, kind.TYPE_INT32, once),
        ("chunks", 6, kind.TYPE_INT32, once),
    ):
        tensor.field.add(name=name, number=number, type=type_, label=label)
    request = file.message_type.add(name="ExpertRequest")
    request.field.add(name="uid", number=1, type=kind.TYPE_STRING, label=once)
    request.field.add(
        name="tensors", number=2, type=kind.TYPE_MESSAGE, label=often, type_name=".fuzz.Tensor"
    )
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    classes = message_factory.GetMessages([file], pool=pool)
    return classes["fuzz.ExpertRequest"], classes["fuzz.Tensor"]


Request, Tensor = _runtime()
EXPERT = Expert(
    uid="mlp.0",
    part="",
    whole=True,
    inputs=(Slot("x", TensorSpec((4,), "float32")), Slot("n", TensorSpec((), "int64"))),
    outputs=(Slot("y", TensorSpec((2, 3), "float32")),),
    samples_max=8,
    backward="train",
)


def tensor(slot: Slot, samples: int, compression: int = 0, buffer: bytes | None = None) -> Any:
    """A complete tensor, uncompressed if no bytes are given."""
    spec = slot.spec
    if buffer is None:
        buffer = bytes(samples * spec.size_bytes)
    return Tensor(
        buffer=buffer, size=(samples, *spec.shape), dtype=spec.dtype, compression=compression
    )


def _call(*tensors: Any) -> Any:
    return Request(uid=EXPERT.uid, tensors=tensors)


X, N = EXPERT.inputs
(Y,) = EXPERT.outputs
FLOAT16, QUANTILE = COMPRESSIONS["FLOAT16"], COMPRESSIONS["QUANTILE_8BIT"]
CALLS = (
    _call(tensor(X, 3), tensor(N, 3), tensor(Y, 3)),
    _call(tensor(X, 8, buffer=bytes(100)), Tensor(buffer=bytes(28)), tensor(N, 8), tensor(Y, 8)),
    _call(tensor(X, 2, FLOAT16, bytes(16)), tensor(N, 2), tensor(Y, 2, FLOAT16, bytes(24))),
    _call(
        tensor(X, 2, QUANTILE, (2).to_bytes(8, "little") + bytes(8 + 8)),
        tensor(N, 2),
        tensor(Y, 2),
    ),
)
GOOD_CALLS = tuple(map(written, CALLS))


def call_frame(rng: Random) -> bytes:
    """The tensors of a backward call, some of them chunked."""
    if rng.random() < 0.4:
        return mutated(rng, GOOD_CALLS)
    wrong = scrambled(rng, rng.choice(CALLS))
    return written(wrong)


def read_call(data: bytes) -> None:
    """Parses it as a gateway does, and checks that buffering stays within the call's limit."""
    try:
        request = Request.FromString(data)
    except DecodeError:
        raise CallError("not a call") from None
    assembler = TensorAssembler(EXPERT, backward=True)
    for part in request.tensors:
        assembler.add(part)
    taken = assembler.done()
    assert sum(len(packed.payload) for packed in taken) <= 2 * assembler.size_bytes + 4096
    assert [packed.shape[1:] for packed in taken] == [(4,), (), (2, 3)]


# A server's schema of an expert, with msgpack values as JSON

LEAF = {"size": [None, 16], "dtype": "torch.float32", "compression": 0}
SCHEMA: dict[str, Any] = {
    "forward_schema": [[LEAF], {}],
    "outputs_schema": LEAF,
    "keyword_names": [],
}
GOOD_SCHEMA = json.dumps(SCHEMA).encode()
_ODD: tuple[Any, ...] = (
    None, 0, -1, 1 << 31, 1 << 70, 0.5, "", "x" * 600, [], [[]], {}, [None], True, [None, 1 << 40],
    {"size": []}, [LEAF, LEAF], [None, *[9] * 20],
)  # fmt: skip


def schema_frame(rng: Random) -> bytes:
    """A schema with an invalid value somewhere."""

    def odd(value: Any) -> Any:
        if rng.random() < 0.1:
            return rng.choice(_ODD)
        if isinstance(value, dict):
            return {key: odd(item) for key, item in value.items() if rng.random() < 0.97}
        if isinstance(value, list):
            return [odd(item) for item in value for _ in range(rng.choice((1,) * 20 + (0, 2)))]
        return value

    return json.dumps(odd(SCHEMA)).encode()


def read_expert_schema(data: bytes) -> None:
    """Parses it as a gateway does."""

    def thing(value: Any) -> Any:
        if isinstance(value, dict) and "size" in value:
            value = {"dtype": "", "compression": None, **value}
            size = value["size"]
            return SimpleNamespace(**value | {"size": tuple(size) if type(size) is list else size})
        if isinstance(value, dict):
            return {key: thing(item) for key, item in value.items()}
        return [thing(item) for item in value] if isinstance(value, list) else value

    schema = read_schema("ffn.0", thing(json.loads(data)))
    for form in (schema.takes, schema.gives):
        assert form.shape
        assert all(length > 0 for length in form.shape)


GATEWAY_PARSERS = (
    Parser("introduction", 3_000, introduction_frame, stateless(read_introduction),
           (MalformedError, ForgedError)),
    Parser("call of an expert", 4_000, call_frame, stateless(read_call), (CallError,)),
    Parser("schema of an expert", 3_000, schema_frame, stateless(read_expert_schema),
           (MalformedError, RefusedError)),
)  # fmt: skip
