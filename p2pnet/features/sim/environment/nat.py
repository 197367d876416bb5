"""Machines behind home routers, and the members that relay to them. Pure.

Nobody can dial such a machine at its own address. As `node/nat/reachability.py` does, it asks
members for ports that lead to it, and announces these. What others send there passes through the
relay, and is lost or breaks off with it. Where a caller is public, or both routers let their
machines meet, calls (not the DHT's and the membership's messages) need no relay from their second
second on.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from p2pnet.errors import RefusedError
from p2pnet.features.sim.environment.machine import Machine, Program
from p2pnet.net.nat.relay_selection import ASK_EVERY_S, KEPT_S, RELAYS, SOON_S, refusal, to_ask

if TYPE_CHECKING:
    from p2pnet.features.sim.environment.world import World

LEND, FETCH = "/p2pnet/relay/1", "/p2pnet/relayed/1"
MEETS = 0.7  # the share of routers that let their machine meet others of that kind
_ASK_S = 5.0
_LENT_BYTES_PER_S = 1.25e6
_FIRST_PORT = 20_000


class Door:
    """A port of a relay that leads to a machine at home."""

    def __init__(self, relay: Machine, home: Machine, addr: str) -> None:
        self.relay = relay
        self.home = home
        self.addr = addr
        self.boots = relay.boots
        self.asked_at = relay.now

    @property
    def open(self) -> bool:
        """Whether the relay listens there, and can tell the machine of callers."""
        return self.boots == self.relay.boots and self.home.peer_id in self.relay.lines


class Relay(Program):
    """Lends ports of a machine that others can dial."""

    protocol = LEND

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._lent: dict[str, Door] = {}
        self._ports = _FIRST_PORT
        machine.install(self)

    def lend(self, peer_id: str) -> Door:
        """The port that leads to a peer. Raises RefusedError: it serves as many as it can."""
        door = self._lent.get(peer_id)
        world = self._machine.world
        if door is None:
            if no := refusal(1, len(self._lent), _LENT_BYTES_PER_S):
                raise RefusedError(no)
            self._ports += 1
            addr = f"{self._machine.addr.rpartition('/')[0]}/{self._ports}"
            door = Door(self._machine, world.by_id[peer_id], addr)
            self._lent[peer_id] = world.doors[addr] = door
            self._machine.after(KEPT_S, self._expire, door)
        door.asked_at = self._machine.now
        return door

    def _expire(self, door: Door) -> None:
        left_s = door.asked_at + KEPT_S - self._machine.now
        if self._lent.get(door.home.peer_id) is not door:
            return
        if left_s > 0:
            self._machine.after(left_s, self._expire, door)
        else:
            self._end(door.home.peer_id)

    def _end(self, peer_id: str) -> None:
        door = self._lent.pop(peer_id, None)
        if door is not None:
            world = self._machine.world
            del world.doors[door.addr]
            world.wire.part(self._machine, door.home)

    # As a `Program`

    def boot(self) -> None:
        """See `Program`."""
        for door in self._lent.values():
            self._machine.world.doors.pop(door.addr, None)
        self._lent.clear()

    def disconnected(self, peer_id: str) -> None:
        """See `Program`."""
        self._end(peer_id)

    def serve(self, peer_id: str, payload: object) -> str:
        """See `Program`: the address of a port."""
        return self.lend(peer_id).addr


class Home(Program):
    """Keeps relays for a machine that nobody can dial.

    `known`: whom it may ask beside those that it is connected with. `meets`: whether its router
    lets it meet others of that kind.
    """

    protocol = FETCH

    def __init__(
        self, machine: Machine, *, meets: bool, known: Callable[[], Iterable[str]] = tuple
    ) -> None:
        self.meets = meets
        self.known = known
        self.doors: dict[str, str] = {}  # relay -> its address that leads here
        self._machine = machine
        self._turn = 0  # of its looks; only the latest one takes place
        self._asks = False
        self._rng = machine.world.rng_of("relays", machine.number)
        number = machine.number
        self._own = f"/ip4/192.168.{number >> 8 & 255}.{number & 255}/tcp/4001"
        del machine.world.by_addr[machine.addr]  # its router lets nobody in
        machine.home = self
        machine.install(self)

    @property
    def relays(self) -> tuple[str, ...]:
        """Its relays."""
        return tuple(self.doors)

    def settled(self, relays: Sequence[Machine]) -> None:
        """It has found relays long ago."""
        for relay in relays:
            lender = relay.programs[LEND]
            assert isinstance(lender, Relay)
            self.doors[relay.peer_id] = lender.lend(self._machine.peer_id).addr
        self._announce()

    def _announce(self) -> None:
        addrs = (*self.doors.values(), self._own)
        if addrs != self._machine.addrs:
            self._machine.addrs = addrs
            for action in self._machine.on_move:
                action()

    def _look_in(self, seconds: float) -> None:
        self._turn += 1
        self._machine.after(seconds, self._look, self._turn)

    def _look(self, turn: int) -> None:
        """As `Reach` does: has its relays go on, and replaces those that are gone."""
        if turn != self._turn:
            return
        lines = self._machine.lines.values()
        others = [line.peer.peer_id for line in lines if not line.came_through_relay]
        if len(self.doors) < RELAYS:
            others = list(dict.fromkeys((*others, *self.known())))
        self._asks = True
        self._ask(to_ask(self.relays, others, self._rng))

    def _ask(self, queue: list[str]) -> None:
        while queue and queue[0] not in self.doors and len(self.doors) >= RELAYS:
            del queue[0]
        if not queue:
            self._announce()
            self._asks = False
            self._look_in(ASK_EVERY_S if self.doors else SOON_S)
            return
        peer_id, *rest = queue
        world = self._machine.world

        def done(addr: str | None, who: Machine | None) -> None:
            if addr is None:
                self.doors.pop(peer_id, None)
            else:
                self.doors[peer_id] = addr
            self._ask(rest)

        addrs = world.by_id[peer_id].addrs
        world.wire.request(
            self._machine, peer_id, LEND, None, timeout_s=_ASK_S, addrs=addrs, done=done
        )

    # As a `Program`

    def boot(self) -> None:
        """See `Program`."""
        self.doors.clear()
        self._announce()
        first = self._machine.boots == 1  # of many that have been here for long
        self._asks = False
        self._look_in(self._rng.uniform(0.0, ASK_EVERY_S) if first else SOON_S)

    def disconnected(self, peer_id: str) -> None:
        """See `Program`."""
        if peer_id in self.doors and not self._asks:
            self._look_in(0.0)


def send_home(
    machines: Sequence[Machine],
    share: float,
    *,
    stay: Sequence[int] = (0,),
    known: Callable[[Machine], Iterable[str]] = lambda machine: (),
) -> None:
    """Puts a share of the machines behind routers, where they have found relays long ago.

    `stay`: the numbers of some that others can dial, such as bootstrap peers. Call `connect_homes`
    when all programs are installed.
    """
    if not share:
        return
    world = machines[0].world
    rng = world.rng_of("homes")
    may = [machine for machine in machines if machine.number not in stay]
    hidden = rng.sample(may, min(len(may), round(share * len(machines))))
    at_home = dict.fromkeys(machine.number for machine in hidden)
    public = [machine for machine in machines if machine.number not in at_home]
    for machine in public:
        Relay(machine)
    for machine in hidden:
        home = Home(machine, meets=rng.random() < MEETS, known=partial(known, machine))
        home.settled(rng.sample(public, min(RELAYS, len(public))))


def connect_homes(world: World) -> None:
    """Connects machines at home with their relays."""
    for machine in world.machines:
        if machine.home is not None:
            for relay in machine.home.relays:
                world.wire.link(machine, world.by_id[relay])
