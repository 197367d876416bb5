"""Inputs that declare or contain more than the limits allow; each must be refused at once."""

from __future__ import annotations

import time
import tracemalloc
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

import trio
from fuzz.oracle import MEASURED
from fuzz.parsers import (
    ECHO,
    HELLO,
    IDENTIFY,
    MEMBER_RECORD_PAYLOADS,
    MEMBERS,
    VNODE_KEY,
    WALL_MS,
    signed_of,
    start_answering,
    start_identify,
    written,
)
from google.protobuf.message import Message
from libp2p.identity.identify.pb.identify_pb2 import Identify
from unframer import Unframer

from p2pnet.base import keys
from p2pnet.base.versions import PROTOCOL_VERSION
from p2pnet.dht import wire
from p2pnet.errors import RemoteError
from p2pnet.gossip.messages import read_message
from p2pnet.gossip.statements import open_accusation, open_member_record
from p2pnet.net import multiaddr
from p2pnet.net.identity import pem_of
from p2pnet.net.network import MESSAGE_BYTES_MAX
from p2pnet.net.varint import encode_varint, frame
from p2pnet.records.record import open_set
from p2pnet.records.validators import open_record
from p2pnet.v1 import common_pb2, gossip_pb2, kad_pb2, records_pb2

PEAK_BYTES_MAX = 4 << 20  # in addition to the input itself
CPU_S_MAX = 0.1


@dataclass(frozen=True)
class Oversize:
    """An oversized input and its parser. `kept` is the item count if the parser truncates."""

    read: Callable[[bytes], object]
    data: bytes | Callable[[], bytes]  # a function if it is slow to build
    kept: int | None = None


def unframe(data: bytes) -> None:
    """Splits bytes into frames, as a stream's reader does."""
    Unframer(MESSAGE_BYTES_MAX).feed(data)


def on_a_stream(data: bytes) -> None:
    """Delivers bytes on an inbound stream."""
    trio.run(start_answering(Random(0)), data)


def identified(data: bytes) -> None:
    """An identify reply."""
    trio.run(start_identify(Random(0)), data)


def signed(domain: bytes, payload: Message | bytes) -> bytes:
    """A statement by a member."""
    data = payload if isinstance(payload, bytes) else written(payload)
    return written(MEMBERS[0].sign(domain, data))


def member_record(**fields: object) -> bytes:
    """A member record with these fields replaced, signed by its peer."""
    payload = gossip_pb2.MemberRecord()
    payload.CopyFrom(MEMBER_RECORD_PAYLOADS[0])
    payload.MergeFrom(gossip_pb2.MemberRecord(**fields))  # type: ignore[arg-type]
    return signed(keys.MEMBER_RECORD, payload)


def read_member_record(data: bytes) -> object:
    return open_member_record(signed_of(data))


def read_set(data: bytes) -> object:
    return open_set(data, VNODE_KEY, WALL_MS, open_record)


def kad(**fields: object) -> bytes:
    """A kad-dht message."""
    return written(kad_pb2.KadMessage(**fields))  # type: ignore[arg-type]


def peers_of(data: bytes) -> list[object]:
    """All peers that a kad-dht message names."""
    message = wire.parse(data)
    return [*message.closer, *message.providers]


def identify(**fields: object) -> bytes:
    """A reply on an identify stream."""
    message = Identify.FromString(IDENTIFY)
    message.MergeFrom(Identify(**fields))
    return HELLO + frame(b"/ipfs/id/1.0.0\n") + frame(written(message))


MIB = bytes(1 << 20)
PEER = kad_pb2.KadMessage.Peer
MANY = 100_000
HUGE = {
    "a frame said to have 1 GiB": Oversize(unframe, encode_varint(1 << 30) + bytes(100)),
    "a frame said to have 2**62 bytes": Oversize(unframe, encode_varint(1 << 62)),
    "a frame one byte too long": Oversize(unframe, encode_varint(MESSAGE_BYTES_MAX + 1)),
    "a length without an end": Oversize(unframe, b"\xff" * 20),
    "a multistream line of 1 MiB": Oversize(on_a_stream, frame(MIB)),
    "proposals without an end": Oversize(on_a_stream, HELLO + frame(b"/no\n") * 10_000),
    "a message of 1 GiB on a stream": Oversize(
        on_a_stream, HELLO + frame(ECHO.encode() + b"\n") + encode_varint(1 << 30)
    ),
    "300,000 protocols": Oversize(identified, lambda: identify(protocols=["a"] * 300_000)),
    "a DHT message of 1 MiB": Oversize(wire.parse, MIB + b"x"),
    "100,000 peers": Oversize(peers_of, lambda: kad(closer_peers=[PEER(id=b"a")] * MANY), kept=64),
    "100,000 providers": Oversize(
        peers_of, lambda: kad(provider_peers=[PEER(id=b"a")] * MANY), kept=64
    ),
    "100,000 addresses": Oversize(
        wire.parse, lambda: kad(closer_peers=[PEER(id=b"a", addrs=[b"ab"] * MANY)])
    ),
    "groups in groups": Oversize(wire.parse, b"\x0b" * 100_000),
    "a key of 81 bytes": Oversize(wire.parse, kad(key=bytes(81))),
    "a batch of 100,000": Oversize(
        wire.parse_batch, lambda: written(kad_pb2.KadBatch(messages=[b""] * MANY))
    ),
    "a record of 1 MiB": Oversize(
        lambda data: open_record(signed_of(data), VNODE_KEY, WALL_MS), signed(keys.RECORD, MIB)
    ),
    "a record set of 1 MiB": Oversize(read_set, MIB),
    "20,000 records": Oversize(
        read_set,
        lambda: written(
            records_pb2.RecordSet(version=1, records=[records_pb2.HeldRecord()] * 20_000)
        ),
    ),
    "a gossip message of 1 MiB": Oversize(read_message, MIB),
    "100,000 statements": Oversize(
        read_message,
        lambda: written(
            gossip_pb2.GossipMessage(
                versions=common_pb2.VersionRange(min=PROTOCOL_VERSION, max=PROTOCOL_VERSION),
                member_records=[common_pb2.Signed()] * MANY,
            )
        ),
    ),
    "a member record of 1 MiB": Oversize(read_member_record, member_record(grpc_certificate=MIB)),
    "a member record with 2,000 addresses": Oversize(
        read_member_record, member_record(addrs=["a"] * 2_000)
    ),
    "a member record with 2,000 targets": Oversize(
        read_member_record, member_record(grpc_targets=["a"] * 2_000)
    ),
    "an accusation of 1 MiB": Oversize(
        lambda data: open_accusation(signed_of(data)), signed(keys.ACCUSATION, MIB)
    ),
    "a multiaddr of 1 MiB": Oversize(multiaddr.decode, MIB),
    "a multiaddr of 1 MiB of text": Oversize(
        lambda data: multiaddr.parse(data.decode()), b"/ip4" * (1 << 18)
    ),
    "a multiaddr of many parts": Oversize(
        lambda data: multiaddr.parse(data.decode()), b"/ws" * 170
    ),
    "a peer id of 1 MiB": Oversize(keys.peer_id_from_bytes, MIB),
    "a peer id of 1 MiB of text": Oversize(
        lambda data: keys.peer_id_bytes(data.decode()), b"z" * (1 << 20)
    ),
    "a certificate of 1 MiB": Oversize(pem_of, MIB),
}


def check_oversize(name: str) -> None:
    """Raises AssertionError unless it is refused or truncated, quickly and with little memory."""
    case = HUGE[name]
    data = case.data if isinstance(case.data, bytes) else case.data()
    took_s = []
    while not took_s or (took_s[-1] >= CPU_S_MAX and len(took_s) < MEASURED):
        began = time.thread_time()
        _refused(name, case, data)
        took_s.append(time.thread_time() - began)
    assert min(took_s) < CPU_S_MAX, f"{name}: {min(took_s):.3f} s"
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        _refused(name, case, data)
        peak = tracemalloc.get_traced_memory()[1] - before
    finally:
        tracemalloc.stop()
    assert peak < PEAK_BYTES_MAX, f"{name}: {peak} bytes"


def _refused(name: str, case: Oversize, data: bytes) -> None:
    try:
        found = case.read(data)
    except RemoteError:
        return
    assert case.kept is not None, f"{name}: taken"
    assert isinstance(found, list)
    assert len(found) <= case.kept, f"{name}: {len(found)} kept"
