"""Machines that lie or forge.

They speak the real protocols on ordinary machines: connections, keys and addresses are honest, but
not their statements. They replace an honest node, for instance `SilentPeer(world.machine())`.
"""

from __future__ import annotations

import heapq
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

from p2pnet.dht.wire import PEERS_MAX, Kind, Message
from p2pnet.dht.wire import serialise as serialise_kad
from p2pnet.features.sim.environment.connections import Silence
from p2pnet.features.sim.environment.machine import Machine, Program
from p2pnet.features.sim.nodes.dht_node import DHT_PROTOCOL as KAD_PROTOCOL
from p2pnet.features.sim.nodes.dht_node import RECORD_PROTOCOL, DhtNode
from p2pnet.features.sim.nodes.gossip_node import GOSSIP_PROTOCOL as GOSSIP_PROTOCOL
from p2pnet.features.sim.nodes.gossip_node import GossipNode
from p2pnet.gossip.messages import Kinds, write_message
from p2pnet.gossip.statements import MemberRecord, Versions, build_accusation
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import peer_position, position
from p2pnet.v1 import gossip_pb2, records_pb2


class Liar(Program, ABC):
    """A program without a core. `announced`: further protocols that it claims to speak."""

    def __init__(self, machine: Machine, protocol: str, *announced: str) -> None:
        self.machine = machine
        self.protocol = protocol
        self.asked = 0
        machine.announces += announced
        machine.install(self)

    @property
    def peer_id(self) -> str:
        """Its own, genuine peer id."""
        return self.machine.peer_id

    @abstractmethod
    def serve(self, peer_id: str, payload: object) -> object:
        """See `Program`."""

    def size_bytes(self, payload: object) -> int:
        """See `Program`."""
        if isinstance(payload, Message):
            return len(serialise_kad(payload))
        return len(payload) if isinstance(payload, bytes) else 0


class DhtLiar(Liar):
    """Serves the DHT; `lie` returns the answer to a message."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine, KAD_PROTOCOL, RECORD_PROTOCOL)

    def serve(self, peer_id: str, payload: object) -> object:
        """See `Program`."""
        self.asked += 1
        assert isinstance(payload, Message)
        return None if payload.kind is Kind.ADD_PROVIDER else self.lie(peer_id, payload)

    @abstractmethod
    def lie(self, peer_id: str, message: Message) -> Message | Silence:
        """The answer."""

    def announce(self, node: DhtNode) -> None:
        """Announces itself to an honest node, as any peer may."""
        node.meet(self.machine)


class SilentPeer(DhtLiar):
    """Accepts connections and never answers."""

    def lie(self, peer_id: str, message: Message) -> Message | Silence:
        """See `DhtLiar`."""
        return Silence()


class LyingRouter(DhtLiar):
    """Gives well-formed answers that name peers of its choice.

    `names(key)`: the peers to name, for instance accomplices (`nearest_of`).
    """

    def __init__(self, machine: Machine, names: Callable[[bytes], Sequence[PeerInfo]]) -> None:
        super().__init__(machine)
        self._names = names

    def lie(self, peer_id: str, message: Message) -> Message | Silence:
        """See `DhtLiar`."""
        closer = tuple(self._names(message.key))[:PEERS_MAX]
        if message.kind is Kind.PUT_VALUE:  # acknowledges, and drops it
            return Message(message.kind, message.key, value=message.value, closer=closer)
        return Message(message.kind, message.key, closer=closer)


class FalseAccuser(Liar):
    """A member that answers probes, and accuses others on command.

    It has its own advert (`advert`), so that it is an ordinary member, and signs its accusations,
    as they would be ignored otherwise.
    """

    def __init__(self, machine: Machine, member_record: MemberRecord) -> None:
        super().__init__(machine, GOSSIP_PROTOCOL)
        self.member_record = member_record

    def serve(self, peer_id: str, payload: object) -> object:
        """See `Program`."""
        self.asked += 1
        return write_message(
            Kinds.KIND_PROBE_ACK, Versions(), member_records=[self.member_record.raw]
        )

    def tell(self, to: Sequence[Machine], message: bytes) -> None:
        """Sends gossip to machines whose addresses it knows."""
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
        news = write_message(
            Kinds.KIND_NEWS,
            Versions(),
            member_records=[self.member_record.raw],
            accusations=[accusation.raw],
        )
        self.tell(to, news)


def nearest_of(peers: Sequence[PeerInfo]) -> Callable[[bytes], Sequence[PeerInfo]]:
    """A function that returns the peers of a pool nearest to a key."""

    def names(key: bytes) -> Sequence[PeerInfo]:
        target = position(key)
        return heapq.nsmallest(PEERS_MAX, peers, lambda p: peer_position(p.peer_id) ^ target)

    return names


# Forgers: honest nodes that tamper with some of their answers
#
# They remain accepted members and holders, so that others process what they forge.

_SHARE = 0.3  # of its answers


class ForgingHolder(DhtNode):
    """Returns records with a higher epoch than their authors signed."""

    def __init__(self, machine: Machine, **kwargs: Any) -> None:
        self._lies: random.Random = machine.world.rng_of("forged records", machine.number)
        super().__init__(machine, **kwargs)

    def serve(self, peer_id: str, message: Message) -> Message | None:
        """See `Program`."""
        reply = super().serve(peer_id, message)
        if (
            reply is not None
            and reply.kind is Kind.GET_VALUE
            and reply.value is not None
            and self._lies.random() < _SHARE
        ):
            return Message(reply.kind, reply.key, _forged_set(reply.value), reply.closer)
        return reply


class ForgingMember(GossipNode):
    """Reports incarnations of others that never existed."""

    def __init__(self, machine: Machine, **kwargs: Any) -> None:
        self._lies: random.Random = machine.world.rng_of("forged adverts", machine.number)
        super().__init__(machine, **kwargs)

    def serve(self, peer_id: str, payload: bytes) -> bytes | None:
        """See `Program`."""
        reply = super().serve(peer_id, payload)
        if reply is None or self._lies.random() >= _SHARE:
            return reply
        message = gossip_pb2.GossipMessage.FromString(reply)
        for signed in message.adverts:
            member_record = gossip_pb2.Advert.FromString(signed.payload)
            member_record.incarnation += 1
            signed.payload = member_record.SerializeToString(deterministic=True)
        return message.SerializeToString()


def _forged_set(value: bytes) -> bytes:
    """The same records with a higher epoch, under their old signatures."""
    held = records_pb2.RecordSet.FromString(value)
    for entry in held.records:
        record = records_pb2.Record.FromString(entry.record.payload)
        body = records_pb2.NetworkRecord.FromString(record.body)
        record.epoch = body.epoch = body.epoch + 1
        record.body = body.SerializeToString(deterministic=True)
        entry.record.payload = record.SerializeToString(deterministic=True)
    return held.SerializeToString()
