"""The sans-I/O yamux core: data between two ends, its limits, and arbitrary bytes."""

from __future__ import annotations

import random
import struct

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st
from scale import examples

from p2pnet.errors import MalformedError
from p2pnet.net.yamux import (
    STREAMS_MAX,
    UNREAD_BYTES_MAX,
    WINDOW_BYTES,
    Changed,
    Event,
    GoneAway,
    Opened,
    Stream,
    Yamux,
)

DATA, CREDIT, PING, GO_AWAY = range(4)
SYN, ACK, FIN, RST = 1, 2, 4, 8


def check(yamux: Yamux) -> None:
    """Raises AssertionError if an invariant does not hold."""
    for stream_id, stream in yamux._streams.items():
        assert stream.stream_id == stream_id
        assert not stream.is_reset
        assert 0 <= stream._receive_window <= WINDOW_BYTES
        assert stream._send_window >= 0
        assert stream._receive_window + len(stream._inbox) + stream._consumed <= WINDOW_BYTES
    assert 0 <= yamux._inbound <= STREAMS_MAX
    assert 0 <= yamux._unread <= UNREAD_BYTES_MAX


class Pair:
    """Two ends and the wire between them."""

    def __init__(self) -> None:
        self.a = Yamux(initiator=True)
        self.b = Yamux(initiator=False)

    def pass_all(self) -> list[Event]:
        """Delivers all pending bytes in both directions; returns the events of `b`."""
        seen: list[Event] = []
        while self.a.outgoing_bytes or self.b.outgoing_bytes:
            seen += self.b.receive(self.a.outgoing())
            self.a.receive(self.b.outgoing())
            check(self.a)
            check(self.b)
        return seen

    def stream(self) -> tuple[Stream, Stream]:
        """Opens a stream from `a`; returns both ends."""
        ours = self.a.open()
        (opened, _) = self.pass_all()
        assert isinstance(opened, Opened)
        return ours, opened.stream


def frame(kind: int, flags: int, stream_id: int, length: int, body: bytes = b"") -> bytes:
    """A frame as laid out in the specification."""
    return struct.pack("!BBHII", 0, kind, flags, stream_id, length) + body


def test_the_bytes_are_those_of_the_specification() -> None:
    end = Yamux(initiator=True)
    stream = end.open()
    assert end.write(stream, memoryview(b"hello")) == 5
    end.finish(stream)
    expected = frame(CREDIT, SYN, 1, 0) + frame(DATA, 0, 1, 5, b"hello") + frame(CREDIT, FIN, 1, 0)
    assert end.outgoing() == expected
    other = Yamux(initiator=False)
    assert [type(event) for event in other.receive(expected)] == [Opened, Changed, Changed, Changed]
    assert other.outgoing() == frame(CREDIT, ACK, 1, 0)
    assert other.open().stream_id == 2
    other.outgoing()
    other.receive(frame(PING, SYN, 0, 77))
    assert other.outgoing() == frame(PING, ACK, 0, 77)
    assert other.receive(frame(GO_AWAY, 0, 0, 0)) == [GoneAway()]


def test_data_arrives_in_order_before_eof() -> None:
    pair = Pair()
    ours, theirs = pair.stream()
    pair.a.write(ours, memoryview(b"one"))
    pair.a.write(ours, memoryview(b"two"))
    pair.a.finish(ours)
    pair.pass_all()
    assert theirs.finished_there
    assert (pair.b.read(theirs, 4), pair.b.read(theirs, 9), pair.b.read(theirs, 9)) == (
        b"onet",
        b"wo",
        b"",
    )
    assert pair.b.write(theirs, memoryview(b"still")) == 5
    pair.b.finish(theirs)
    pair.pass_all()
    assert pair.a.read(ours, 9) == b"still"
    with pytest.raises(ValueError, match="ended"):
        pair.a.write(ours, memoryview(b"more"))


def test_window_is_respected_and_small_reads_send_no_update() -> None:
    pair = Pair()
    ours, theirs = pair.stream()
    data = memoryview(bytes(WINDOW_BYTES + 1))
    assert pair.a.write(ours, data) == WINDOW_BYTES
    assert pair.a.write(ours, data) == 0
    pair.pass_all()
    assert pair.b.read(theirs, WINDOW_BYTES // 2 - 1)
    assert pair.b.outgoing_bytes == 0
    assert pair.b.read(theirs, 1)
    assert pair.b.outgoing() == frame(CREDIT, 0, 1, WINDOW_BYTES // 2)


def test_megabytes_pass_in_pieces_of_any_size() -> None:
    rng = random.Random(5)
    pair = Pair()
    ours, theirs = pair.stream()
    sent = rng.randbytes(3 << 20)
    got = bytearray()
    left = memoryview(sent)
    while len(got) < len(sent):
        size = pair.a.write(ours, left[: rng.randrange(1, 100_000)])
        left = left[size:]
        pair.pass_all()
        got += pair.b.read(theirs, rng.randrange(1, 200_000))
    assert got == sent


def test_reset_ends_both_sides_and_received_data_stays_readable() -> None:
    pair = Pair()
    ours, theirs = pair.stream()
    pair.a.write(ours, memoryview(b"last words"))
    pair.a.reset(ours)
    pair.pass_all()
    assert ours.is_reset
    assert theirs.is_reset
    assert pair.b.read(theirs, 99) == b"last words"
    pair.b.reset(theirs)
    assert pair.b.outgoing_bytes == 0, "a finished stream sends no frame"
    pair.a.receive(frame(DATA, 0, 1, 3, b"abc") + frame(CREDIT, FIN, 1, 0))  # was in flight
    assert pair.a.outgoing_bytes == 0


def test_streams_beyond_the_limit_are_reset_and_others_make_room() -> None:
    pair = Pair()
    streams = [pair.a.open() for _ in range(STREAMS_MAX + 1)]
    pair.pass_all()
    assert [stream.is_reset for stream in streams] == [False] * STREAMS_MAX + [True]
    pair.a.reset(streams[0])
    pair.pass_all()
    one_more = pair.a.open()
    pair.pass_all()
    assert not one_more.is_reset


def test_filling_every_window_resets_a_stream_but_keeps_the_connection() -> None:
    many = UNREAD_BYTES_MAX // WINDOW_BYTES
    full = [frame(DATA, SYN, 2 * n + 1, WINDOW_BYTES, bytes(WINDOW_BYTES)) for n in range(many + 1)]
    yamux = Yamux(initiator=False)
    events = yamux.receive(b"".join(full))
    check(yamux)
    *streams, last = [event.stream for event in events if isinstance(event, Opened)]
    assert last.is_reset
    assert frame(CREDIT, RST, last.stream_id, 0) in yamux.outgoing()
    assert [len(yamux.read(stream, WINDOW_BYTES)) for stream in streams] == [WINDOW_BYTES] * many
    yamux.receive(frame(DATA, SYN, 1001, 1, b"x"))
    check(yamux)


@pytest.mark.parametrize(
    "data",
    [
        b"\x01" + frame(PING, SYN, 0, 0)[1:],
        frame(4, 0, 0, 0),
        frame(DATA, SYN, 1, WINDOW_BYTES + 1),
        frame(CREDIT, SYN, 2, 0),
        frame(CREDIT, SYN, 0, 0),
        frame(CREDIT, SYN, 1, 0) * 2,
        frame(DATA, SYN, 1, WINDOW_BYTES, bytes(WINDOW_BYTES)) + frame(DATA, 0, 1, 1, b"x"),
        frame(CREDIT, SYN, 1, 0) + frame(CREDIT, 0, 1, (1 << 32) - 1) * 2,
        frame(PING, SYN, 0, 0) * 100_000,
    ],
    ids=["version", "type", "frame", "our id", "id 0", "twice", "window", "credit", "pings"],
)  # fmt: skip
def test_protocol_violations_are_malformed(data: bytes) -> None:
    with pytest.raises(MalformedError):
        Yamux(initiator=False).receive(data)


@seed(1)
@examples(125, as_written=500)
@given(st.lists(st.binary(max_size=80), max_size=5))
def test_any_bytes_are_accepted_or_malformed(pieces: list[bytes]) -> None:
    end = Yamux(initiator=False)
    end.open()
    for piece in pieces:
        try:
            end.receive(piece)
        except MalformedError:
            return
        check(end)


KINDS = st.sampled_from([DATA, CREDIT, PING])
FLAGS = st.integers(0, 15)


@seed(2)
@examples(125, as_written=500)
@given(st.lists(st.tuples(KINDS, FLAGS, st.integers(0, 5), st.integers(0, 30)), max_size=30))
def test_any_frames_are_accepted_or_malformed(frames: list[tuple[int, int, int, int]]) -> None:
    end = Yamux(initiator=False)
    streams = [end.open(), end.open()]
    for kind, flags, stream_id, length in frames:
        body = bytes(length) if kind == DATA else b""
        try:
            events = end.receive(frame(kind, flags, stream_id, length, body))
        except MalformedError:
            return
        check(end)
        streams += [event.stream for event in events if isinstance(event, Opened)]
        for stream in streams:
            end.read(stream, 7)
        check(end)
    for stream in streams:
        end.reset(stream)
    assert end._unread == 0
    check(end)
