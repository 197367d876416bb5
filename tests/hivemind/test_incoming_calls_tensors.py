"""A call's tensors are validated, down to their exact size, before they are decoded."""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Sequence
from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scale import examples

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import TensorSpec
from p2pnet.graph.spec import load_spec
from p2pnet.hivemind.experts.incoming_calls import COMPRESSIONS, Packed, TensorAssembler
from p2pnet.hivemind.experts.uids import CallError, Expert, Slot, experts_of

EXPERT = Expert(
    "mlp.0",
    "",
    True,
    (Slot("x", TensorSpec((4,))), Slot("tokens", TensorSpec((2,), "int64"))),
    (Slot("out", TensorSpec((3,))),),
    samples_max=8,
    backward="train",
)


@dataclass(frozen=True)
class Message:
    """As hivemind's `runtime_pb2.Tensor`."""

    buffer: bytes = b""
    size: Sequence[int] = ()
    dtype: str = ""
    compression: int = 0


def x(samples: int = 2, **more: object) -> Message:
    fields = {"buffer": bytes(16 * samples), "size": (samples, 4), "dtype": "float32", **more}
    return Message(**fields)  # type: ignore[arg-type]


def tokens(samples: int = 2) -> Message:
    return Message(bytes(16 * samples), (samples, 2), "int64")


def taken(*messages: Message, backward: bool = False) -> list[Packed]:
    assembler = TensorAssembler(EXPERT, backward=backward)
    for message in messages:
        assembler.add(message)
    return assembler.done()


def test_a_call_in_one_message_for_each_tensor() -> None:
    first, second = taken(x(buffer=bytes(range(32))), tokens())
    assert first == Packed((2, 4), "float32", 0, bytearray(range(32)))
    assert second == Packed((2, 2), "int64", 0, bytearray(32))


@examples(100, as_written=1000)
@given(cuts=st.lists(st.integers(0, 32), max_size=5))
def test_a_tensor_in_several_messages_is_the_same(cuts: list[int]) -> None:
    data, edges = bytes(range(32)), [0, *sorted(cuts), 32]
    parts = [data[start:end] for start, end in itertools.pairwise(edges)]
    messages = [x(buffer=parts[0]), *(Message(part) for part in parts[1:])]
    assert taken(*messages, tokens()) == taken(x(buffer=data), tokens())


def test_a_backward_brings_the_gradients_of_the_outputs_too() -> None:
    gradient = Message(bytes(24), (2, 3), "float32")
    assert len(taken(x(), tokens(), gradient, backward=True)) == 3
    with pytest.raises(CallError, match=r"\(x, tokens, the gradient of out\), not 2"):
        taken(x(), tokens(), backward=True)


@pytest.mark.parametrize(
    ("messages", "expected"),
    [
        ([x()], "expert mlp.0 takes 2 tensors (x, tokens), not 1"),
        ([x(), tokens(), x()], "expert mlp.0 takes 2 tensors (x, tokens), not more"),
        ([x(size=(2, 5))], "x must be float32[4] per sample, not float32[5]"),
        ([x(size=(2, 4, 1))], "x must be float32[4] per sample, not float32[4, 1]"),
        ([x(size=())], "x must be float32[4] per sample, not a single float32"),
        ([x(dtype="float64")], "x must be float32[4] per sample, not float64[4]"),
        ([x(dtype="")], "x must be float32[4] per sample, not nothing[4]"),
        ([x(0)], "x must have 1 to 8 samples per call (at most 128 B), not 0 (0 B)"),
        (
            [x(size=(6_553_600, 4), buffer=b"")],
            "x must have 1 to 8 samples per call (at most 128 B), not 6553600 (100.0 MiB)",
        ),
        ([x(), tokens(3)], "tokens has 3 samples, but the others 2"),
        ([x(compression=5)], "x has an unsupported compression: use NONE, MEANSTD_16BIT"),
        ([x(), Message(bytes(8), (2, 2), "int64", 2)], "tokens is int64, which must not be"),
        ([x(buffer=bytes(31)), tokens()], "x has too few bytes for its shape"),
        ([x(), Message(bytes(1)), tokens()], "x has too many bytes for its shape"),
        ([x(buffer=bytes(33))], "x has too many bytes for its shape"),
    ],
)
def test_mismatched_tensors_are_refused_with_a_reason(
    messages: list[Message], expected: str
) -> None:
    with pytest.raises(CallError) as refusal:
        taken(*messages)
    assert expected in str(refusal.value)
    assert repr(refusal.value) == str(refusal.value)  # hivemind shows callers either


@pytest.mark.parametrize(
    ("compression", "size_bytes"),
    [("FLOAT16", 16), ("MEANSTD_16BIT", 32), ("QUANTILE_8BIT", 16 + 4 * 3), ("UNIFORM_8BIT", 28)],
)
def test_a_compressed_tensor_has_the_bytes_of_its_codec(compression: str, size_bytes: int) -> None:
    code = COMPRESSIONS[compression]
    book = (3).to_bytes(8, "little")  # only read by codecs with a codebook
    good = (book + bytes(64))[:size_bytes]
    assert taken(x(buffer=good, compression=code), tokens())[0].payload == good
    for bad in (good[:-1], good + bytes(1)):
        with pytest.raises(CallError, match="bytes"):
            taken(x(buffer=bad, compression=code), tokens())


@pytest.mark.parametrize("floats", [2, 4, 257, 2**63, 2**64 - 1])
def test_a_codebook_has_its_declared_length(floats: int) -> None:
    inconsistent = floats.to_bytes(8, "little") + bytes(4 * 3 + 8)
    with pytest.raises(CallError, match="bytes"):
        taken(x(buffer=inconsistent, compression=COMPRESSIONS["UNIFORM_8BIT"]), tokens())


def test_the_first_header_determines_the_calls_size() -> None:
    assembler = TensorAssembler(EXPERT, backward=False)
    assert assembler.size_bytes == 0
    assert assembler.room_bytes >= 8 * (16 + 16)  # samples_max of both
    assembler.add(x(buffer=bytes(30)))
    assert assembler.size_bytes == 2 * (16 + 16 + 12)  # including the response
    assert assembler.room_bytes == 2 + 2 * 16
    assembler.add(Message(bytes(2)))
    assembler.add(tokens())
    assert assembler.room_bytes == 0
    backward = TensorAssembler(EXPERT, backward=True)
    backward.add(x())
    assert backward.size_bytes == 2 * (16 + 16 + 12 + 16 + 16)


def test_any_valid_call_fits_the_memory_limit() -> None:
    for compression in COMPRESSIONS.values():
        book = (256).to_bytes(8, "little") if compression > 2 else b""
        size_bytes = {0: 32, 1: 32, 2: 16}.get(compression, 16 // 2 + 8 + 1024)
        assembler = TensorAssembler(EXPERT, backward=False)
        assert assembler.room_bytes >= size_bytes
        assembler.add(x(buffer=book + bytes(size_bytes - len(book)), compression=compression))
        assembler.add(tokens())
        assembler.done()


def test_only_the_bytes_of_a_message_are_retained() -> None:
    assembler = TensorAssembler(EXPERT, backward=False)
    message = x(buffer=bytes(16))
    seen = weakref.ref(message)
    assembler.add(message)
    del message
    assert seen() is None  # hivemind's messages keep the whole request alive


# What a network offers


def graph(experts: str, **more: object) -> CompiledGraph:
    wide = {"in_features": 4, "out_features": 4}
    spec = {
        "name": "two",
        "inputs": {"x": {"shape": [4], "dtype": "float32"}},
        "nodes": [
            {"id": "layers.0", "type": "Linear", "config": wide},
            {"id": "layers.1", "type": "Linear", "config": wide},
        ],
        "loss": {"id": "loss", "type": "GivenGradient"},
        "optimizer": {"type": "SGD", "lr": 0.1},
        "experts": experts,
        **more,
    }
    return load_spec(spec)


def offered(experts: str, **more: object) -> dict[str, str]:
    return {one.uid: one.backward for one in experts_of(graph(experts, **more))}


def test_the_owners_setting_determines_the_backward_mode() -> None:
    assert offered("closed") == {}
    parts = {"two/layers.0": "forward", "two/layers.1": "forward"}
    assert offered("forward") == {"two.0": "forward", **parts}
    parts = dict.fromkeys(parts, "gradients")
    assert offered("gradients") == {"two.0": "forward", **parts}
    parts = dict.fromkeys(parts, "train")
    assert offered("train") == {"two.0": "train", **parts}


def test_a_part_that_covers_the_network_is_trainable() -> None:
    one = [{"id": "fc", "type": "Linear", "config": {"in_features": 4, "out_features": 4}}]
    assert offered("train", nodes=one) == {"two.0": "train", "two/fc.0": "train"}
    assert offered("gradients", nodes=one) == {"two.0": "gradients", "two/fc.0": "gradients"}


def test_a_part_without_weights_is_not_trained() -> None:
    nodes = [
        {"id": "fc", "type": "Linear", "config": {"in_features": 4, "out_features": 4}},
        {"id": "act", "type": "ReLU"},
    ]
    found = offered("train", nodes=nodes)
    assert found == {"two.0": "train", "two/fc.0": "train", "two/act.0": "gradients"}


def test_a_forbidden_backward_explains_the_alternatives() -> None:
    whole, *_ = experts_of(graph("forward"))
    assert "network two allows only forward calls" in whole.refusal
    assert "torch.no_grad()" in whole.refusal
    whole, *_ = experts_of(graph("gradients"))
    assert "network two gives gradients only for its parts" in whole.refusal
    assert "`experts: train`" in whole.refusal
