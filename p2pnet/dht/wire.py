"""Converts kad-dht messages to and from bytes. Sans-I/O.

The format is that of github.com/libp2p/specs/tree/master/kad-dht. Messages over a limit are
rejected, except that long peer lists are truncated and unreadable addresses are skipped.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache

from p2pnet.base.keys import parse_message, peer_id_bytes, peer_id_from_bytes
from p2pnet.errors import MalformedError
from p2pnet.net import multiaddr
from p2pnet.net.network import MESSAGE_BYTES_MAX, PeerInfo
from p2pnet.v1 import kad_pb2 as pb

KAD_PROTOCOL = "/p2pnet/kad/1.0.0"
# Announced by peers that store records; other libp2p peers in the same DHT only route.
RECORD_PROTOCOL = "/p2pnet/record/1"
KEY_BYTES_MAX = 80  # as in go-libp2p; our keys have 34 bytes
SENT_PEERS_MAX = 20  # in lists that we send
ADDRS_MAX = 16
VALUE_BYTES_MAX = 256 << 10
BATCHED_MAX = 32  # messages in a batch
BATCH_ENTRY_BYTES = 8  # framing overhead of each
# A public go-libp2p peer can have more addresses than we keep (transports times relays), so only an
# unreasonably long list makes a message invalid.
_ADDRS_SENT_MAX = 64
# Other implementations may append the target peer to the 20 closest, and list every provider that
# they know.
_PEERS_READ_MAX = 32
_PEERS_CACHED = 512  # the same neighbours are named often


class Kind(enum.IntEnum):
    """The type of a message. A reply has the type of its request."""

    PUT_VALUE = 0
    GET_VALUE = 1
    ADD_PROVIDER = 2
    GET_PROVIDERS = 3
    FIND_NODE = 4
    PING = 5


@dataclass(frozen=True, slots=True)
class Message:
    """One kad-dht message.

    `value` is a serialised RecordSet, or None. `closer` in a request is our extension: a server
    puts itself there, so that the receiver learns its addresses; others ignore it.
    """

    kind: Kind
    key: bytes = b""
    value: bytes | None = None
    closer: tuple[PeerInfo, ...] = ()
    providers: tuple[PeerInfo, ...] = ()


def request_with_us(message: Message, us: PeerInfo, *, server: bool) -> Message:
    """Fills in our current addresses wherever a request names us. A server always names itself."""
    return _with_us(message, us, (us,) if server else message.closer)


def reply_with_us(message: Message, us: PeerInfo) -> Message:
    """Fills in our current addresses wherever a reply names us."""
    closer = message.closer
    if message.kind is Kind.FIND_NODE and message.key == peer_id_bytes(us.peer_id):
        # go-libp2p only adds a peer to its table if the peer returns itself when it is looked up.
        closer = (us, *closer[: SENT_PEERS_MAX - 1])
    return _with_us(message, us, closer)


def _with_us(message: Message, us: PeerInfo, closer: tuple[PeerInfo, ...]) -> Message:
    providers = message.providers
    if providers:
        providers = tuple(us if peer.peer_id == us.peer_id else peer for peer in providers)
    return Message(message.kind, message.key, message.value, closer, providers)


def serialise(message: Message) -> bytes:
    """Serialises a message, skipping addresses that have no binary form.

    Raises:
        MalformedError: the message exceeds a limit of the protocol.
    """
    _check_key(message.key)
    out = pb.KadMessage(type=pb.KadMessage.MessageType.Name(message.kind), key=message.key)
    if message.value is not None:
        if len(message.value) > VALUE_BYTES_MAX:
            raise MalformedError(f"a value has {len(message.value)} bytes, over {VALUE_BYTES_MAX}")
        out.record.key = message.key
        out.record.value = message.value
    out.closer_peers.extend(map(_peer_to_wire, message.closer[:SENT_PEERS_MAX]))
    out.provider_peers.extend(map(_peer_to_wire, message.providers[:SENT_PEERS_MAX]))
    return out.SerializeToString()


def parse(data: bytes) -> Message:
    """Parses a message that a peer sent.

    Raises:
        MalformedError: not a kad-dht message, or over a limit.
    """
    if len(data) > MESSAGE_BYTES_MAX:
        raise MalformedError(f"a DHT message of {len(data)} bytes is too long")
    message = parse_message(pb.KadMessage, data)
    try:
        kind = Kind(message.type)
    except ValueError:
        raise MalformedError(f"a kad-dht message has the unknown type {message.type}") from None
    _check_key(message.key)
    value: bytes | None = None
    if message.HasField("record") and message.record.value:
        if message.record.key != message.key:
            raise MalformedError("a record's key differs from its message's key")
        if len(message.record.value) > VALUE_BYTES_MAX:
            raise MalformedError(f"a value of {len(message.record.value)} bytes is too long")
        value = message.record.value
    return Message(
        kind=kind,
        key=message.key,
        value=value,
        closer=tuple(map(_peer_from_wire, message.closer_peers[:_PEERS_READ_MAX])),
        providers=tuple(map(_peer_from_wire, message.provider_peers[:_PEERS_READ_MAX])),
    )


def join_batch(messages: Sequence[bytes]) -> bytes:
    """Joins up to `BATCHED_MAX` serialised messages into a batch."""
    return pb.KadBatch(messages=messages).SerializeToString()


def parse_batch(data: bytes) -> list[bytes]:
    """Splits a batch into messages, which are not parsed yet.

    Raises:
        MalformedError: not a batch, or over a limit.
    """
    if len(data) > MESSAGE_BYTES_MAX:
        raise MalformedError(f"a batch of {len(data)} bytes is too long")
    messages = list(parse_message(pb.KadBatch, data).messages)
    if not 0 < len(messages) <= BATCHED_MAX:
        raise MalformedError(f"a batch has {len(messages)} messages, not 1 to {BATCHED_MAX}")
    return messages


def _check_key(key: bytes) -> None:
    if len(key) > KEY_BYTES_MAX:
        raise MalformedError(f"a DHT key has {len(key)} bytes, over {KEY_BYTES_MAX}")


@lru_cache(maxsize=_PEERS_CACHED)
def _peer_to_wire(peer: PeerInfo) -> pb.KadMessage.Peer:
    addrs: list[bytes] = []
    for addr in peer.addrs[:ADDRS_MAX]:
        with suppress(MalformedError):
            addrs.append(multiaddr.encode(addr))
    return pb.KadMessage.Peer(id=peer_id_bytes(peer.peer_id), addrs=addrs)


def _peer_from_wire(peer: pb.KadMessage.Peer) -> PeerInfo:
    if len(peer.addrs) > _ADDRS_SENT_MAX:
        raise MalformedError(f"a peer has {len(peer.addrs)} addresses, which is too many")
    # Skip what is too long to be an address.
    readable = (addr for addr in peer.addrs if len(addr) <= multiaddr.MULTIADDR_BYTES_MAX)
    return _peer_of(peer.id, tuple(readable))


@lru_cache(maxsize=_PEERS_CACHED)
def _peer_of(raw_id: bytes, raw_addrs: tuple[bytes, ...]) -> PeerInfo:
    peer_id = peer_id_from_bytes(raw_id)
    return PeerInfo(peer_id, multiaddr.readable(raw_addrs, peer_id, ADDRS_MAX))
