"""Runs the DHT core on simulated machines, in place of its shell. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from p2pnet.dht import dht_events as ev
from p2pnet.dht import snapshot
from p2pnet.dht import wire as kad_wire
from p2pnet.dht.kademlia import Kademlia
from p2pnet.dht.wire import Kind, Message
from p2pnet.errors import MalformedError
from p2pnet.net.network import PeerInfo
from p2pnet.records.record import OpenRecord
from p2pnet.records.validators import open_record
from p2pnet.testing.environment.machine import BaseMachine
from p2pnet.testing.environment.world import Machine
from p2pnet.testing.nodes.core_driver import Driver

# The same values as in the real shell.
CHECK_TIMEOUT_S = 5.0
CHECKS_MAX = 256
_FILE = "records"


class DhtNode(Driver[ev.Event, ev.Effect]):
    """One DHT peer. Each restart of the machine creates a new `core`.

    `save_s` is the interval at which held records are saved to disk; None disables saving.
    """

    protocol = kad_wire.KAD_PROTOCOL

    def __init__(self, machine: Machine, *, save_s: float | None = None) -> None:
        super().__init__(machine)
        self._then: dict[int, Callable[[ev.Result], None]] = {}
        self._makers: dict[bytes, Callable[[], OpenRecord]] = {}
        self._save_s = save_s
        self._last_id = 0
        self._reply: Message | MalformedError | None = None
        self._checking: dict[str, None] = {}
        self.core: Kademlia
        machine.announces += (kad_wire.RECORD_PROTOCOL,)
        machine.install(self)

    # For scenarios

    def meet(self, other: BaseMachine) -> None:
        """Introduces a peer, such as a bootstrap peer. Takes effect asynchronously."""
        self.seen(other.peer_id, other.addrs)

    def seen(self, peer_id: str, addrs: Sequence[str] = (), *, hidden: bool | None = None) -> None:
        """Reports that a peer is believed to be alive; see `Dht.seen`."""
        self.feed(ev.PeerMoved(peer_id, tuple(addrs), hidden))
        self._consider(peer_id, tuple(addrs))

    def gone(self, peer_id: str) -> None:
        """Reports that a peer has left or failed."""
        self.feed(ev.PeerGone(peer_id))

    def start(self, make: Callable[[int], ev.Event], then: Callable[[ev.Result], None]) -> None:
        """Starts the operation `make(op_id)`, and calls `then` with its result."""
        self._last_id += 1
        self._then[self._last_id] = then
        self.feed(make(self._last_id))

    def ask(self, make: Callable[[int], ev.Event], *, limit_s: float = 60.0) -> ev.Result:
        """Runs the world until the operation is done, asserting that it meets `limit_s`."""
        results: list[ev.Result] = []
        self.start(make, results.append)
        self.machine.world.run(lambda: bool(results), limit_s)
        assert results, f"an operation of {self.machine} did not end within {limit_s:g} s"
        return results[0]

    def keep(self, key: bytes, make: Callable[[], OpenRecord]) -> None:
        """Publishes the record that `make` creates, and renews it before it expires."""
        self.feed(self.keeping(key, make, 0))

    def keeping(self, key: bytes, make: Callable[[], OpenRecord], op_id: int) -> ev.Event:
        """Like `keep`, but returns the operation, for use with `start`."""
        self._makers[key] = make
        return ev.Keep(make(), op_id)

    def stop_renewing(self, key: bytes) -> None:
        self._makers.pop(key, None)
        self.feed(ev.Unkeep(key))

    # Events

    def feed(self, event: ev.Event) -> Sequence[ev.Effect]:
        match event:
            case ev.RequestArrived(_, peer_id, message):
                return self.handle_event(event, 12, peer_id.encode() + _digest(message))
            case ev.ReplyArrived(rpc_id, message):
                return self.handle_event(event, 13, b"%d " % rpc_id + _digest(message))
            case ev.RequestFailed(rpc_id):
                return self.handle_event(event, 14, b"%d" % rpc_id)
            case ev.PeerSeen(peer_id) | ev.PeerMoved(peer_id) | ev.PeerGone(peer_id):
                return self.handle_event(
                    event, 15, type(event).__name__.encode() + peer_id.encode()
                )
            case ev.Put(op_id, record):
                return self.handle_event(event, 16, b"%d " % op_id + record.signed.signature)
            case ev.Keep(record, op_id):
                return self.handle_event(event, 17, b"%d " % op_id + record.signed.signature)
            case _:
                return self.handle_event(event, 18, repr(event).encode())

    def boot(self) -> None:
        self._checking.clear()
        self._then.clear()
        self._makers.clear()
        machine = self.machine
        rng = machine.world.rng_of("dht", machine.number, machine.boots)
        self.core = Kademlia(machine.peer_id, rng, open_record, server=True)
        kept = self.machine.disk.get(_FILE)
        if kept is not None:
            for part in snapshot.parse(kept, lambda: self.machine.wall_ms, open_record):
                self.core.restore(part, self.machine.now)
        self.booted()
        self._save_later()

    def connected(self, peer_id: str, addr: str) -> None:
        self.seen(peer_id)

    def serve(self, peer_id: str, message: Message) -> Message | None:
        self._last_id += 1
        self._reply = None
        machine = self.machine
        addr = machine.seen_at(peer_id)
        self.feed(ev.RequestArrived(self._last_id, peer_id, message, machine.wall_ms, addr))
        reply, self._reply = self._reply, None
        if isinstance(reply, MalformedError):
            raise reply
        addrs = [peer.addrs for peer in message.closer[:1] if peer.peer_id == peer_id]
        self._consider(peer_id, addrs[0] if addrs else ())
        return None if reply is None else kad_wire.reply_with_us(reply, self._us())

    def size_bytes(self, message: Message) -> int:
        return len(kad_wire.serialise(message))

    def _save_later(self) -> None:
        if self._save_s is not None:
            self.machine.after(self._save_s, self._save)

    def _save(self) -> None:
        held = self.core.held(self.machine.now)
        self.machine.disk[_FILE] = snapshot.serialise(held, self.machine.wall_ms)
        self._save_later()

    def _carry_out(self, effect: ev.Effect) -> None:
        match effect:
            case ev.SendRequest():
                self._ask(effect)
            case ev.SendReply(_, message):
                self._reply = message
            case ev.OperationDone(op_id, result) if op_id in self._then:
                self._then.pop(op_id)(result)
            case ev.Renew(key) if key in self._makers:
                self.keep(key, self._makers[key])

    def _ask(self, request: ev.SendRequest) -> None:
        rpc_id, wants_reply = request.rpc_id, request.message.kind is not Kind.ADD_PROVIDER

        def done(message: Message | None, who: BaseMachine | None) -> None:
            if who is None:
                self.feed(ev.RequestFailed(rpc_id))
                return
            holder, wall_ms = who.speaks(kad_wire.RECORD_PROTOCOL), self.machine.wall_ms
            addr = self.machine.seen_at(who.peer_id)
            self.feed(ev.ReplyArrived(rpc_id, message, holder, wall_ms, addr, who.addrs))

        self.machine.world.wire.request(
            self.machine,
            request.peer.peer_id,
            kad_wire.KAD_PROTOCOL,
            kad_wire.request_with_us(request.message, self._us(), server=True),
            timeout_s=request.timeout_s,
            addrs=request.peer.addrs,
            wants_reply=wants_reply,
            done=done,
        )

    def _consider(self, peer_id: str, addrs: tuple[str, ...]) -> None:
        """Checks whether a peer serves the DHT, and so may enter the routing table."""
        if (
            not self.core.wants(peer_id)
            or peer_id in self._checking
            or len(self._checking) >= CHECKS_MAX
        ):
            return
        self._checking[peer_id] = None

        def done(reply: None, who: BaseMachine | None) -> None:
            self._checking.pop(peer_id, None)
            if who is not None:
                server = who.speaks(kad_wire.KAD_PROTOCOL)
                holder = who.speaks(kad_wire.RECORD_PROTOCOL)
                addr = self.machine.seen_at(peer_id)
                self.feed(ev.PeerSeen(peer_id, addrs or who.addrs, server, holder, addr))

        self.machine.world.wire.connect(
            self.machine, peer_id, addrs, timeout_s=CHECK_TIMEOUT_S, done=done
        )

    def _us(self) -> PeerInfo:
        return PeerInfo(self.peer_id, self.machine.addrs)


def _digest(message: Message | None) -> bytes:
    """The bytes that represent a message in the trace."""
    if message is None:
        return b""
    peers = " ".join([peer.peer_id for peer in (*message.closer, *message.providers)])
    return b"%d " % message.kind + message.key + (message.value or b"") + peers.encode()
