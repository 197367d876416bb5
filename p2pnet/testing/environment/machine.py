"""A simulated machine: its clocks, process state, disk, programs and connections. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from p2pnet.base.keys import KeyPair
from p2pnet.testing.environment.bandwidth import SharedLink
from p2pnet.testing.environment.scheduler import Scheduler

# The reading of a correct wall clock at virtual time 0, in ms since 1970.
WALL_MS = 1_800_000_000_000
# The kernel buffers up to this many messages for a paused machine.
HELD_MAX = 10_000
HERE = "/ip4/127.0.0.1/tcp/4001"  # the observed address of a peer that dials through a relay


class Phase(Enum):
    """The state of a machine."""

    UP = auto()
    PAUSED = auto()  # SIGSTOP, suspend or CPU starvation: it handles its input later
    DOWN = auto()  # the process was killed: connections are reset and dials are refused
    VANISHED = auto()  # power or network loss: no response at all


@dataclass(slots=True)
class Clock:
    """A machine's monotonic clock and wall clock.

    A `drift` of 0.02 makes both 2 % fast. `offset_s` is the error of the wall clock. The monotonic
    clock keeps running during sleep and pauses, like CLOCK_BOOTTIME.
    """

    offset_s: float = 0.0
    drift: float = 0.0

    def local(self, now: float) -> float:
        """The reading of the monotonic clock."""
        return now * (1.0 + self.drift)

    def real(self, local: float) -> float:
        """The virtual time at which the monotonic clock reads `local`."""
        return local / (1.0 + self.drift)

    def wall_ms(self, now: float) -> int:
        """The reading of the wall clock, in ms since 1970."""
        return WALL_MS + round((self.local(now) + self.offset_s) * 1000)


class Program:
    """The handler of one protocol on a machine, usually a core with its driver."""

    protocol: str

    def boot(self) -> None:
        """Called when the process starts. `machine.disk` survives from earlier processes."""

    def connected(self, peer_id: str, addr: str) -> None:
        """Called when the first connection to a peer opens; `addr` is its observed address."""

    def disconnected(self, peer_id: str) -> None:
        """Called when the connection to a peer closes."""

    def serve(self, peer_id: str, payload: Any) -> Any:
        """Returns the reply to a request, or None if it has none. Raises RemoteError to refuse."""

    def size_bytes(self, payload: Any) -> int:
        """The size of a message on the wire."""
        return 16


def default_addr(number: int) -> str:
    """A public address in an IP group that no other machine shares."""
    return f"/ip4/{16 + (number >> 16)}.{number >> 8 & 255}.{number & 255}.1/tcp/4001"


@dataclass(slots=True)
class Nat:
    """The NAT in front of a machine."""

    hole_punching: bool
    relay_addrs: dict[str, str] = field(default_factory=dict)  # forwarding addresses, by relay


class BaseMachine:
    """A machine and its process, as the link and connection layers see it.

    Only its identity and `disk` survive a restart. Each program uses its own key in `disk`.
    """

    def __init__(
        self, scheduler: Scheduler, number: int, clock: Clock, addr: str, key: KeyPair | None = None
    ) -> None:
        self._scheduler = scheduler
        self.number = number
        self.key = key or KeyPair.from_seed((number + 1).to_bytes(32, "big"))
        self.peer_id = self.key.peer_id
        self.addr = addr  # its observed address
        self.addrs: tuple[str, ...] = (addr,)  # the addresses that it announces
        self.nat: Nat | None = None  # None: publicly reachable
        self.clock = clock
        self.place = (0.0, 0.0)
        self.phase = Phase.UP
        self.boots = 1  # the number of the current process
        self.disk: dict[str, Any] = {}
        self.programs: dict[str, Program] = {}
        self.announces: tuple[str, ...] = ()  # further protocols that it advertises
        self.connections: dict[str, Connection] = {}  # by peer id
        self.relayed: dict[Connection, None] = {}  # connections that it relays for others
        self.remembered: dict[str, str] = {}  # the last working address of each peer
        self.sent_bytes = 0
        self.uplink: SharedLink | None = None  # None: unlimited
        self.downlink: SharedLink | None = None
        self._held: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self._overdue: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self.on_boot: list[Callable[[], None]] = []  # called after the programs restart
        self.on_end: list[Callable[[], None]] = []  # called when the process ends
        self.on_move: list[Callable[[], None]] = []  # called when `addrs` has changed

    def __repr__(self) -> str:
        return f"machine {self.number} ({self.phase.name.lower()})"

    @property
    def now(self) -> float:
        """The monotonic clock, in seconds."""
        return self.clock.local(self._scheduler.now)

    @property
    def wall_ms(self) -> int:
        return self.clock.wall_ms(self._scheduler.now)

    @property
    def running(self) -> bool:
        """Whether it is up and not paused."""
        return self.phase is Phase.UP

    @property
    def alive(self) -> bool:
        """Whether it is up or paused."""
        return self.phase is Phase.UP or self.phase is Phase.PAUSED

    def install(self, program: Program) -> None:
        """Starts a program, now and at every restart."""
        self.programs[program.protocol] = program
        if self.alive:
            program.boot()

    def speaks(self, protocol: str) -> bool:
        """Whether it supports a protocol, as libp2p's identify would report."""
        return protocol in self.programs or protocol in self.announces

    def limit_bandwidth(self, up_bytes_per_s: float, down_bytes_per_s: float) -> None:
        """Limits its gRPC traffic, including what it relays. Gossip and the DHT are free."""
        self.uplink = SharedLink(self._scheduler, up_bytes_per_s)
        self.downlink = SharedLink(self._scheduler, down_bytes_per_s)

    def path_to(self, peer: BaseMachine, relay: BaseMachine | None) -> list[SharedLink]:
        """The limited links that a message to a peer crosses."""
        between = () if relay is None else (relay.downlink, relay.uplink)
        is_same_computer = peer is self or (self.uplink is not None and peer.uplink is self.uplink)
        links = () if is_same_computer else (self.uplink, *between, peer.downlink)
        return [link for link in links if link is not None]

    # Actions

    def dispatch(self, boots: int, action: Callable[..., object], *arguments: Any) -> None:
        """Runs an action in process number `boots`, deferring it while the process is paused.

        Does nothing if that process has ended.
        """
        if self.phase is Phase.UP:
            if boots == self.boots:
                action(*arguments)
        elif self.phase is Phase.PAUSED and boots == self.boots and len(self._held) < HELD_MAX:
            self._held.append((action, arguments))

    def times_out(self, boots: int, action: Callable[..., object], *arguments: Any) -> None:
        """Runs a request's timeout. After a pause, timeouts run before buffered input.

        This matches trio, where a task whose deadline has passed runs before the task that reads
        from the kernel.
        """
        if self.phase is Phase.PAUSED and boots == self.boots:
            self._overdue.append((action, arguments))
        else:
            self.dispatch(boots, action, *arguments)

    def after(self, local_s: float, action: Callable[..., object], *arguments: Any) -> None:
        """Schedules an action by the local clock. It is dropped if the process ends first."""
        self.deliver(self.clock.real(local_s), action, *arguments)

    def deliver(self, delay_s: float, action: Callable[..., object], *arguments: Any) -> None:
        """Like `after`, but in virtual time, as for a message to the current process."""
        self._scheduler.after(delay_s, self.dispatch, self.boots, action, *arguments)

    # Faults

    def vanish(self) -> None:
        """Powers the machine off, without notifying any peer."""
        if self.phase is not Phase.VANISHED:
            self._end(Phase.VANISHED)

    def pause(self) -> None:
        """Pauses the process. Incoming messages are buffered."""
        if self.phase is Phase.UP:
            self.phase = Phase.PAUSED

    def resume(self) -> None:
        """Resumes the process, which handles its timeouts first and then buffered messages."""
        if self.phase is Phase.PAUSED:
            self.phase = Phase.UP
            held = self._overdue + self._held
            self._overdue, self._held = [], []
            boots = self.boots
            for action, arguments in held:
                self.dispatch(boots, action, *arguments)

    def starve(self, *, off_s: float, on_s: float, times: int) -> None:
        """Simulates CPU starvation by pausing the process repeatedly."""
        for turn in range(times):
            start_s = turn * (off_s + on_s)
            self._scheduler.after(start_s, self.pause)
            self._scheduler.after(start_s + off_s, self.resume)

    def _end(self, phase: Phase) -> None:
        self.phase = phase
        self._held.clear()
        self._overdue.clear()
        self.connections.clear()
        self.relayed.clear()
        self.remembered.clear()
        for action in tuple(self.on_end):
            action()


@dataclass(slots=True, eq=False, repr=False)
class Connection:
    """One machine's end of a connection."""

    owner: BaseMachine
    peer: BaseMachine
    heard_at: float
    addr: str  # the peer's address, as observed by the owner
    relay: BaseMachine | None  # the relay that carries it, if any
    upgrading: bool = False  # a direct connection is being attempted
    asked: dict[Request, None] = field(default_factory=dict)  # requests awaiting a reply
    relay_boots: int = field(init=False)
    used_at: float = field(init=False)
    other_end: Connection = field(init=False)

    def __post_init__(self) -> None:
        self.relay_boots = 0 if self.relay is None else self.relay.boots
        self.used_at = self.heard_at
        self.other_end = self  # until the other end is created

    @property
    def is_open(self) -> bool:
        """Whether the owner still uses this connection to the peer."""
        return self.owner.connections.get(self.peer.peer_id) is self

    @property
    def came_through_relay(self) -> bool:
        """Whether the peer dialed this connection through a relay."""
        return self.addr == HERE


# Called with (reply, responder). The reply is None if the protocol has none; the responder is None
# if the request failed.
Done = Callable[[Any, BaseMachine | None], None]


@dataclass(slots=True, eq=False, repr=False)
class Request:
    """A pending request. An empty `protocol` only establishes the connection."""

    requester: BaseMachine
    peer_id: str
    protocol: str
    payload: Any
    until: float
    wants_reply: bool
    done: Done | None
    connection: Connection | None = None
    again: bool = False  # already retried on a second connection
    boots: int = field(init=False)

    def __post_init__(self) -> None:
        self.boots = self.requester.boots
