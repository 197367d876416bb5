"""Byzantine DHT and gossip peers.

They use the real protocols on ordinary machines, with genuine connections, keys and addresses, but
send false content. Each replaces an honest node, for example `SilentPeer(world.machine())`.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Sequence
from typing import Any

from p2pnet.base.keys import peer_id_from_bytes, sha256
from p2pnet.dht.wire import KAD_PROTOCOL, RECORD_PROTOCOL, SENT_PEERS_MAX, Kind, Message
from p2pnet.dht.wire import serialise as serialise_kad
from p2pnet.gossip.messages import Kinds, write_message
from p2pnet.gossip.statements import MemberRecord, Versions, build_accusation
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import peer_position, position
from p2pnet.testing.environment.machine import Program
from p2pnet.testing.environment.replies import NoReply
from p2pnet.testing.environment.world import Machine
from p2pnet.testing.nodes.dht_node import DhtNode
from p2pnet.testing.nodes.gossip_node import GOSSIP_PROTOCOL, GossipNode
from p2pnet.v1 import gossip_pb2, records_pb2

_GRIND_MAX = 4_000_000


class ByzantineProgram(Program):
    """A protocol handler without a core. `announced` lists further protocols that it advertises."""

    def __init__(self, machine: Machine, protocol: str, *announced: str) -> None:
        self.machine = machine
        self.protocol = protocol
        machine.announces += announced
        machine.install(self)

    def size_bytes(self, payload: object) -> int:
        if isinstance(payload, Message):
            return len(serialise_kad(payload))
        return len(payload) if isinstance(payload, bytes) else 0


class SilentPeer(ByzantineProgram):
    """A DHT server that accepts connections and never answers."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine, KAD_PROTOCOL, RECORD_PROTOCOL)

    def serve(self, peer_id: str, payload: object) -> NoReply:
        return NoReply()


class MisroutingPeer(ByzantineProgram):
    """A DHT server whose well-formed replies name peers of its choice.

    `names(key)` returns those peers, for example its accomplices (`nearest_of`).
    """

    def __init__(self, machine: Machine, names: Callable[[bytes], Sequence[PeerInfo]]) -> None:
        super().__init__(machine, KAD_PROTOCOL, RECORD_PROTOCOL)
        self._names = names

    def serve(self, peer_id: str, message: Message) -> Message:
        """See `Program`. It acknowledges a stored value, but drops it."""
        closer = tuple(self._names(message.key))[:SENT_PEERS_MAX]
        value = message.value if message.kind is Kind.PUT_VALUE else None
        return Message(message.kind, message.key, value, closer)


class FalseAccuser(ByzantineProgram):
    """A member that answers probes, and accuses others of having failed on command.

    It has a valid member record and signs its accusations, since they would be ignored otherwise.
    """

    def __init__(self, machine: Machine, member_record: MemberRecord) -> None:
        super().__init__(machine, GOSSIP_PROTOCOL)
        self.member_record = member_record

    def serve(self, peer_id: str, payload: object) -> object:
        return write_message(
            Kinds.KIND_PROBE_ACK, Versions(), member_records=[self.member_record.raw]
        )

    def tell(self, to: Sequence[Machine], **news: Any) -> None:
        """Gossips `news`, as for `write_message`, to these machines."""
        message = write_message(Kinds.KIND_NEWS, Versions(), **news)
        for other in to:
            self.machine.world.wire.request(
                self.machine,
                other.peer_id,
                GOSSIP_PROTOCOL,
                message,
                timeout_s=5.0,
                addrs=(other.addr,),
                done=lambda reply, who: None,
            )

    def accuse(self, subject: str, incarnation: int, to: Sequence[Machine]) -> None:
        """Accuses a member of having failed."""
        accusation = build_accusation(
            self.machine.key, subject, incarnation=incarnation, failed=True
        )
        self.tell(to, member_records=[self.member_record.raw], accusations=[accusation.raw])


def random_raw_id(rng: random.Random) -> bytes:
    """The bytes of a peer id without a private key: an Ed25519 multihash (libp2p's spec)."""
    return bytes.fromhex("002408011220") + rng.randbytes(32)


def id_near(rng: random.Random, target: int, limit: int) -> str:
    """Grinds a peer id whose distance to the position `target` is below `limit`."""
    for _ in range(_GRIND_MAX):
        raw = random_raw_id(rng)
        if int.from_bytes(sha256(raw), "big") ^ target < limit:
            break
    return peer_id_from_bytes(raw)


def nearest_of(peers: Sequence[PeerInfo]) -> Callable[[bytes], Sequence[PeerInfo]]:
    """A function that returns the peers of a pool nearest to a key."""

    def names(key: bytes) -> Sequence[PeerInfo]:
        target = position(key)
        return heapq.nsmallest(SENT_PEERS_MAX, peers, lambda p: peer_position(p.peer_id) ^ target)

    return names


# Forgers are honest nodes that tamper with some of their replies. They remain accepted members and
# record holders, so others do process what they forge.

_FORGED_FRACTION = 0.3  # of its answers


class ForgingHolder(DhtNode):
    """Returns DHT records with a higher term than their authors signed."""

    def __init__(self, machine: Machine, **kwargs: Any) -> None:
        self._forge_rng: random.Random = machine.world.rng_of("forged records", machine.number)
        super().__init__(machine, **kwargs)

    def serve(self, peer_id: str, message: Message) -> Message | None:
        reply = super().serve(peer_id, message)
        if (
            reply is not None
            and reply.kind is Kind.GET_VALUE
            and reply.value is not None
            and self._forge_rng.random() < _FORGED_FRACTION
        ):
            return Message(reply.kind, reply.key, _forged_set(reply.value), reply.closer)
        return reply


class ForgingMember(GossipNode):
    """Gossips incarnation numbers that other members never had."""

    def __init__(self, machine: Machine, **kwargs: Any) -> None:
        self._forge_rng: random.Random = machine.world.rng_of("forged adverts", machine.number)
        super().__init__(machine, **kwargs)

    def serve(self, peer_id: str, payload: bytes) -> bytes | None:
        reply = super().serve(peer_id, payload)
        if reply is None or self._forge_rng.random() >= _FORGED_FRACTION:
            return reply
        message = gossip_pb2.GossipMessage.FromString(reply)
        for signed in message.member_records:
            member_record = gossip_pb2.MemberRecord.FromString(signed.payload)
            member_record.incarnation += 1
            signed.payload = member_record.SerializeToString(deterministic=True)
        return message.SerializeToString()


def _forged_set(value: bytes) -> bytes:
    """Increments the records' terms, but keeps their old signatures."""
    held = records_pb2.RecordSet.FromString(value)
    for entry in held.records:
        record = records_pb2.Record.FromString(entry.record.payload)
        body = records_pb2.NetworkRecord.FromString(record.body)
        record.term = body.term = body.term + 1
        record.body = body.SerializeToString(deterministic=True)
        entry.record.payload = record.SerializeToString(deterministic=True)
    return held.SerializeToString()
