"""Runs the membership core on simulated machines, in place of its shell. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from p2pnet.gossip import gossip_events as ev
from p2pnet.gossip.member_ring import Roster
from p2pnet.gossip.membership import Membership
from p2pnet.gossip.statements import Capabilities, MemberRecord
from p2pnet.gossip.timings import GossipConfig
from p2pnet.testing.environment.machine import BaseMachine
from p2pnet.testing.environment.world import Machine
from p2pnet.testing.nodes.core_driver import Driver

GOSSIP_PROTOCOL = "/p2pnet/gossip/1.0.0"

# Called with (node, change) for each membership change that a node observes.
Watcher = Callable[["GossipNode", ev.MemberChanged], None]


class GossipNode(Driver[ev.Event, ev.Effect]):
    """One member. Each restart of the machine creates a new `core`."""

    protocol = GOSSIP_PROTOCOL

    def __init__(self, machine: Machine, *, config: GossipConfig | None = None) -> None:
        super().__init__(machine)
        self.config = config or GossipConfig()
        self.watchers: list[Watcher] = []
        self.synced: dict[str, None] = {}  # peers with which this process has done a full sync
        self.core: Membership
        machine.install(self)
        machine.on_move.append(self._moved)

    def _moved(self) -> None:
        self.feed(ev.Describe(_description(self.machine)))

    # For scenarios

    def join(self, other: BaseMachine) -> None:
        """Syncs with a peer whose address is known, such as a bootstrap peer."""
        self.machine.remembered[other.peer_id] = other.addrs[0]
        self.feed(ev.SyncWith(other.peer_id))

    def leave(self) -> None:
        """Announces a graceful leave. The process keeps running."""
        self.feed(ev.Leave())

    def members(self) -> list[ev.Member]:
        """All members that it knows, itself included."""
        return self.core.members()

    def own_record(self) -> MemberRecord:
        own = self.core.member(self.peer_id)
        assert own is not None, "a client is not a member"
        return own.member_record

    def live(self) -> list[str]:
        """The members that are live in its view, itself included."""
        return [member.peer_id for member in self.core.members() if member.state.live]

    # Events

    def feed(self, event: ev.Event) -> Sequence[ev.Effect]:
        """Passes an event to the core and performs the resulting effects.

        Raises RemoteError for a request that no honest peer would send.
        """
        match event:
            case ev.Request(peer_id, message):
                return self.handle_event(event, 2, peer_id.encode() + message)
            case ev.Answered(rpc_id, message):
                return self.handle_event(event, 3, b"%d " % rpc_id + message)
            case ev.Unanswered(rpc_id):
                return self.handle_event(event, 4, b"%d" % rpc_id)
            case ev.PeerConnected(peer_id):
                return self.handle_event(event, 5, peer_id.encode())
            case ev.PeerDisconnected(peer_id):
                return self.handle_event(event, 6, peer_id.encode())
            case _:
                return self.handle_event(event, 7, repr(event).encode())

    def boot(self) -> None:
        self.synced.clear()
        self.core = fresh_membership(self)
        self.booted()

    def connected(self, peer_id: str, addr: str) -> None:
        self.feed(ev.PeerConnected(peer_id, addr))

    def disconnected(self, peer_id: str) -> None:
        self.feed(ev.PeerDisconnected(peer_id))

    def serve(self, peer_id: str, payload: bytes) -> bytes | None:
        for effect in self.feed(ev.Request(peer_id, payload)):
            if isinstance(effect, ev.Reply):
                return effect.message
        return None

    def size_bytes(self, payload: bytes) -> int:
        return len(payload)

    def _carry_out(self, effect: ev.Effect) -> None:
        if isinstance(effect, ev.Send):
            self._ask(effect)
        elif isinstance(effect, ev.MemberChanged):
            for watcher in self.watchers:
                watcher(self, effect)
        elif isinstance(effect, ev.Synced):
            self.synced[effect.peer_id] = None

    def _ask(self, send: ev.Send) -> None:
        rpc_id = send.rpc_id

        def done(reply: bytes | None, who: BaseMachine | None) -> None:
            if who is None or reply is None:
                self.feed(ev.Unanswered(rpc_id))
            else:
                self.feed(ev.Answered(rpc_id, reply))

        self.machine.world.wire.request(
            self.machine,
            send.peer_id,
            GOSSIP_PROTOCOL,
            send.message,
            timeout_s=send.timeout_s,
            addrs=send.addrs,
            done=done,
        )


def _description(machine: Machine) -> ev.Description:
    relays = () if machine.nat is None else tuple(machine.nat.relay_addrs)
    return ev.Description(addrs=machine.addrs, capabilities=Capabilities(relays=relays))


def fresh_membership(node: GossipNode, base: Roster | None = None) -> Membership:
    """Creates a membership core that starts empty, or from the shared roster `base`."""
    machine = node.machine
    return Membership(
        machine.key,
        incarnation=machine.wall_ms,
        now=machine.now,
        rng=machine.world.rng_of("gossip", machine.number, machine.boots),
        description=_description(machine),
        config=node.config,
        base=base,
    )
