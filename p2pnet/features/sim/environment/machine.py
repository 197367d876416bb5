"""A simulated machine: its clock, state, disk and programs. Pure."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from p2pnet.base.keys import KeyPair

if TYPE_CHECKING:
    from p2pnet.features.sim.environment.connections import Line
    from p2pnet.features.sim.environment.nat import Home
    from p2pnet.features.sim.environment.world import World

# What a correct wall clock shows at virtual time 0, in ms since 1970.
WALL_MS = 1_800_000_000_000
# Messages to a paused machine wait in its kernel, up to this many.
HELD_MAX = 10_000


class Phase(Enum):
    """The state of a machine."""

    UP = auto()
    PAUSED = auto()  # SIGSTOP, a suspended laptop, a starved one: late, not gone
    DOWN = auto()  # the process was killed: connections break, the port refuses
    VANISHED = auto()  # a pulled plug: silence


@dataclass(slots=True)
class Clock:
    """A machine's own clocks.

    `drift`: 0.02 makes both clocks 2 % fast; `offset_s`: the error of the wall clock. The
    monotonic clock includes sleep and pauses, as CLOCK_BOOTTIME does.
    """

    offset_s: float = 0.0
    drift: float = 0.0

    def local(self, now: float) -> float:
        """The reading of the monotonic clock."""
        return now * (1.0 + self.drift)

    def real(self, local: float) -> float:
        """The virtual time at which the monotonic clock shows that."""
        return local / (1.0 + self.drift)

    def wall_ms(self, now: float) -> int:
        """The reading of the wall clock, in ms since 1970."""
        return WALL_MS + round((self.local(now) + self.offset_s) * 1000)


class Program:
    """A program on a machine that serves one protocol: a core with its shell."""

    protocol: str

    def boot(self) -> None:
        """The process starts; `machine.disk` has the data of earlier ones."""

    def connected(self, peer_id: str, addr: str) -> None:
        """The first connection to a peer is open; `addr`: its observed address."""

    def disconnected(self, peer_id: str) -> None:
        """The connection to a peer closed."""

    def serve(self, peer_id: str, payload: Any) -> Any:
        """Answers a request (None: the protocol has no answer); a RemoteError refuses it."""

    def size_bytes(self, payload: Any) -> int:
        """The size of a message on the wire."""
        return 16


def default_addr(number: int) -> str:
    """A public address in an IP group of its own."""
    return f"/ip4/{16 + (number >> 16)}.{number >> 8 & 255}.{number & 255}.1/tcp/4001"


class Machine:
    """A machine and the process on it. Created by `World.machine`.

    Only its identity and `disk` outlast the process; each program has its own name there.
    """

    def __init__(
        self, world: World, number: int, clock: Clock, addr: str, key: KeyPair | None = None
    ) -> None:
        self.world = world
        self.number = number
        self.key = key or KeyPair.from_seed((number + 1).to_bytes(32, "big"))
        self.peer_id = self.key.peer_id
        self.addr = addr  # at which others see it
        self.addrs: tuple[str, ...] = (addr,)  # at which it says that others reach it
        self.home: Home | None = None  # behind a router; None: others can dial it
        self.clock = clock
        self.place = (0.0, 0.0)
        self.phase = Phase.UP
        self.boots = 1  # counts the processes that there were
        self.disk: dict[str, Any] = {}
        self.programs: dict[str, Program] = {}
        self.announces: tuple[str, ...] = ()  # further protocols that it says it speaks
        self.lines: dict[str, Line] = {}  # connections, by the peer's id
        self.relayed: dict[Line, None] = {}  # others' connections that pass through it
        self.remembered: dict[str, str] = {}  # where peers were reached
        self.sent_bytes = 0
        self._held: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self._overdue: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self.on_boot: list[Callable[[], None]] = []  # called at each restart, last
        self.on_end: list[Callable[[], None]] = []  # called when the process is no more
        self.on_move: list[Callable[[], None]] = []  # called when `addrs` has changed

    def __repr__(self) -> str:
        return f"machine {self.number} ({self.phase.name.lower()})"

    @property
    def now(self) -> float:
        """The monotonic clock, in seconds."""
        return self.clock.local(self.world.now)

    @property
    def wall_ms(self) -> int:
        """The wall clock."""
        return self.clock.wall_ms(self.world.now)

    @property
    def running(self) -> bool:
        """Whether it is up and not paused."""
        return self.phase is Phase.UP

    @property
    def alive(self) -> bool:
        """Whether it is up or paused."""
        return self.phase is Phase.UP or self.phase is Phase.PAUSED

    def seen_at(self, peer_id: str) -> str:
        """The observed address of a peer."""
        line = self.lines.get(peer_id)
        return self.world.by_id[peer_id].addr if line is None else line.addr

    def install(self, program: Program) -> None:
        """Starts a program, now and at every restart."""
        self.programs[program.protocol] = program
        if self.alive:
            program.boot()

    def speaks(self, protocol: str) -> bool:
        """Whether it speaks a protocol, as libp2p's identify would report."""
        return protocol in self.programs or protocol in self.announces

    def move(self, addr: str) -> None:
        """It has another address from its next start on; call it while it is off."""
        del self.world.by_addr[self.addr]
        self.addr, self.addrs = addr, (addr,)
        self.world.by_addr[addr] = self

    # Actions

    def does(self, boots: int, action: Callable[..., object], *arguments: Any) -> None:
        """Runs an action in process number `boots`, later if that is paused.

        Does nothing if that process has ended.
        """
        if self.phase is Phase.UP:
            if boots == self.boots:
                action(*arguments)
        elif self.phase is Phase.PAUSED and boots == self.boots and len(self._held) < HELD_MAX:
            self._held.append((action, arguments))

    def times_out(self, boots: int, action: Callable[..., object], *arguments: Any) -> None:
        """Runs the timeout of a request; in a paused process, before other waiting actions.

        As in trio: the task that reads waiting data from the kernel runs after the one whose
        deadline has passed.
        """
        if self.phase is Phase.PAUSED and boots == self.boots:
            self._overdue.append((action, arguments))
        else:
            self.does(boots, action, *arguments)

    def after(self, local_s: float, action: Callable[..., object], *arguments: Any) -> None:
        """Runs an action after this time by its own clock, if the process still lives."""
        when = self.world.now + self.clock.real(local_s)
        self.world.at(when, self.does, self.boots, action, *arguments)

    # Faults

    def kill(self) -> None:
        """Kills the process (kill -9): peers see their connections break."""
        if self.alive:
            self.world.wire.killed(self)
            self._end(Phase.DOWN)

    def vanish(self) -> None:
        """Removes the machine silently."""
        if self.phase is not Phase.VANISHED:
            self._end(Phase.VANISHED)

    def pause(self) -> None:
        """Pauses the process; incoming messages wait."""
        if self.phase is Phase.UP:
            self.phase = Phase.PAUSED

    def resume(self) -> None:
        """Resumes the process, which first handles its own timeouts, then waiting messages."""
        if self.phase is Phase.PAUSED:
            self.phase = Phase.UP
            held = self._overdue + self._held
            self._overdue, self._held = [], []
            boots = self.boots
            for action, arguments in held:
                self.does(boots, action, *arguments)

    def restart(self, *, keep_disk: bool = True) -> None:
        """Starts a new process, after killing the old one if necessary."""
        self.kill()
        self.phase = Phase.UP
        self.boots += 1
        if not keep_disk:
            self.disk.clear()
        for program in self.programs.values():
            program.boot()
        for action in self.on_boot:
            action()

    def starve(self, *, off_s: float, on_s: float, times: int) -> None:
        """Repeatedly pauses the process for a while."""
        for turn in range(times):
            start_s = turn * (off_s + on_s)
            self.world.after(start_s, self.pause)
            self.world.after(start_s + off_s, self.resume)

    def _end(self, phase: Phase) -> None:
        self.phase = phase
        self._held.clear()
        self._overdue.clear()
        self.lines.clear()
        self.relayed.clear()
        self.remembered.clear()
        for action in tuple(self.on_end):
            action()
