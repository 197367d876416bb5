"""Machines behind NAT, and the members that relay for them. Sans-I/O.

Such a machine cannot be dialed directly. Like a real node, it reserves ports on relays and
announces them. Traffic to those ports passes through the relay and fails with it. If the caller is
public or both NATs allow hole punching, gRPC calls (but not DHT or gossip messages) become direct
after one second.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from p2pnet.errors import RefusedError
from p2pnet.net.nat.relay_selection import (
    ASK_RELAY_S,
    NO_RELAY_S,
    RELAYS,
    RESERVED_S,
    refusal,
    to_ask,
)
from p2pnet.testing.environment.machine import BaseMachine, Nat, Program
from p2pnet.testing.environment.wire import RelayPort
from p2pnet.testing.environment.world import Machine, World

RELAY_PROTOCOL, RELAYED_PROTOCOL = "/p2pnet/relay/1", "/p2pnet/relayed/1"
HOLE_PUNCH_RATE = 0.7  # the fraction of NATs that allow hole punching
_ASK_S = 5.0
_RELAY_BYTES_PER_S = 1.25e6
_FIRST_PORT = 20_000


class Relay(Program):
    """Hands out forwarding ports on a publicly reachable machine."""

    protocol = RELAY_PROTOCOL

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._reserved: dict[str, RelayPort] = {}
        self._ports = _FIRST_PORT
        machine.install(self)

    def reserve(self, peer_id: str) -> RelayPort:
        """Reserves or renews a peer's port. Raises RefusedError if the relay is full."""
        port = self._reserved.get(peer_id)
        world = self._machine.world
        if port is None:
            if reason := refusal(1, len(self._reserved), _RELAY_BYTES_PER_S):
                raise RefusedError(reason)
            self._ports += 1
            addr = f"{self._machine.addr.rpartition('/')[0]}/{self._ports}"
            port = RelayPort(self._machine, world.by_id[peer_id], addr)
            self._reserved[peer_id] = world.wire.relay_ports[addr] = port
            self._machine.after(RESERVED_S, self._expire, port)
        port.asked_at = self._machine.now
        return port

    def _expire(self, port: RelayPort) -> None:
        left_s = port.asked_at + RESERVED_S - self._machine.now
        if self._reserved.get(port.home.peer_id) is not port:
            return
        if left_s > 0:
            self._machine.after(left_s, self._expire, port)
        else:
            self._end(port.home.peer_id)

    def _end(self, peer_id: str) -> None:
        port = self._reserved.pop(peer_id, None)
        if port is not None:
            world = self._machine.world
            del world.wire.relay_ports[port.addr]
            world.wire.part(self._machine, port.home)

    # As a `Program`

    def boot(self) -> None:
        for port in self._reserved.values():
            self._machine.world.wire.relay_ports.pop(port.addr, None)
        self._reserved.clear()

    def disconnected(self, peer_id: str) -> None:
        self._end(peer_id)

    def serve(self, peer_id: str, payload: object) -> str:
        """Returns the address of the port reserved for the peer."""
        return self.reserve(peer_id).addr


class NatClient(Program):
    """Maintains the relay reservations of a machine behind NAT.

    `known` returns candidate relays besides its connected peers.
    """

    protocol = RELAYED_PROTOCOL

    def __init__(
        self, machine: Machine, *, hole_punching: bool, known: Callable[[], Iterable[str]] = tuple
    ) -> None:
        self.known = known
        self.relay_ports: dict[str, str] = {}  # forwarding address, by relay
        self._machine = machine
        self._turn = 0  # numbers the scheduled refreshes; only the latest one runs
        self._refreshing = False
        self._rng = machine.world.rng_of("relays", machine.number)
        number = machine.number
        self._own = f"/ip4/192.168.{number >> 8 & 255}.{number & 255}/tcp/4001"
        del machine.world.wire.by_addr[machine.addr]  # its NAT blocks inbound connections
        machine.nat = Nat(hole_punching, self.relay_ports)
        machine.install(self)

    def preassign(self, relays: Sequence[Machine]) -> None:
        """Reserves ports on these relays instantly, as in a long-running swarm."""
        for relay in relays:
            program = relay.programs[RELAY_PROTOCOL]
            assert isinstance(program, Relay)
            self.relay_ports[relay.peer_id] = program.reserve(self._machine.peer_id).addr
        self._announce()

    def _announce(self) -> None:
        addrs = (*self.relay_ports.values(), self._own)
        if addrs != self._machine.addrs:
            self._machine.addrs = addrs
            for action in self._machine.on_move:
                action()

    def _refresh_in(self, seconds: float) -> None:
        self._turn += 1
        self._machine.after(seconds, self._refresh, self._turn)

    def _refresh(self, turn: int) -> None:
        """Renews its reservations and replaces lost relays, like a real node."""
        if turn != self._turn:
            return
        connections = self._machine.connections.values()
        others = [
            connection.peer.peer_id
            for connection in connections
            if not connection.came_through_relay
        ]
        if len(self.relay_ports) < RELAYS:
            others = list(dict.fromkeys((*others, *self.known())))
        self._refreshing = True
        self._ask(to_ask(tuple(self.relay_ports), others, self._rng))

    def _ask(self, queue: list[str]) -> None:
        while queue and queue[0] not in self.relay_ports and len(self.relay_ports) >= RELAYS:
            del queue[0]
        if not queue:
            self._announce()
            self._refreshing = False
            self._refresh_in(ASK_RELAY_S if self.relay_ports else NO_RELAY_S)
            return
        peer_id, *rest = queue
        world = self._machine.world

        def done(addr: str | None, who: BaseMachine | None) -> None:
            if addr is None:
                self.relay_ports.pop(peer_id, None)
            else:
                self.relay_ports[peer_id] = addr
            self._ask(rest)

        addrs = world.by_id[peer_id].addrs
        world.wire.request(
            self._machine, peer_id, RELAY_PROTOCOL, None, timeout_s=_ASK_S, addrs=addrs, done=done
        )

    # As a `Program`

    def boot(self) -> None:
        self.relay_ports.clear()
        self._announce()
        first = self._machine.boots == 1  # a long-running swarm's refreshes are spread out
        self._refreshing = False
        self._refresh_in(self._rng.uniform(0.0, ASK_RELAY_S) if first else NO_RELAY_S)

    def disconnected(self, peer_id: str) -> None:
        if peer_id in self.relay_ports and not self._refreshing:
            self._refresh_in(0.0)


def put_behind_nat(
    machines: Sequence[Machine],
    share: float,
    *,
    stay: Sequence[int] = (0,),
    known: Callable[[Machine], Iterable[str]] = lambda machine: (),
) -> None:
    """Puts a fraction of the machines behind NAT, with their relays already reserved.

    `stay` lists the numbers of machines that must remain public, such as bootstrap peers. Call
    `connect_to_relays` once all programs are installed.
    """
    if not share:
        return
    world = machines[0].world
    rng = world.rng_of("homes")
    candidates = [machine for machine in machines if machine.number not in stay]
    hidden = rng.sample(candidates, min(len(candidates), round(share * len(machines))))
    behind_nat = dict.fromkeys(machine.number for machine in hidden)
    public = [machine for machine in machines if machine.number not in behind_nat]
    for machine in public:
        Relay(machine)
    for machine in hidden:
        home = NatClient(
            machine, hole_punching=rng.random() < HOLE_PUNCH_RATE, known=partial(known, machine)
        )
        home.preassign(rng.sample(public, min(RELAYS, len(public))))


def connect_to_relays(world: World) -> None:
    """Connects every machine behind NAT to its relays."""
    for machine in world.machines:
        if machine.nat is not None:
            for relay in machine.nat.relay_addrs:
                world.wire.link(machine, world.by_id[relay])
