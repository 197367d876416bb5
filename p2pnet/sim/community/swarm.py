"""Builds a simulated community with its attackers, and runs it."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import cycle
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

from p2pnet.base.keys import short
from p2pnet.community.charters import charter_actions
from p2pnet.community.policies.service_file import Pin
from p2pnet.graph.settings import ALL
from p2pnet.hops.frames import Request
from p2pnet.hops.hops_shell import Handler
from p2pnet.records.charter import Changes
from p2pnet.records.service import service_id_of
from p2pnet.sim.community.colluders import ROUND, Coalition, Colluder, Tactic
from p2pnet.sim.community.members import MemberNode, Roster
from p2pnet.sim.community.observer import Observer
from p2pnet.sim.community.sybils import Sybils
from p2pnet.sim.community.users import MemberSession, User
from p2pnet.sim.sample_networks import OWNER_KEY
from p2pnet.sim.swarm_builder import fill_routing_tables
from p2pnet.sim.training_swarm import ErrorCollector
from p2pnet.testing.environment.event_loop import ProcessLoop
from p2pnet.testing.environment.machine import WALL_MS
from p2pnet.testing.environment.world import Machine, World
from p2pnet.testing.nodes.rpc import clocks_of
from p2pnet.v1 import pnode_pb2

COMMUNITY_NAME = "club"
TRUSTED_NODES = 5
SPEED = 8.0  # samples per second
_SHARING = 8  # one in this many untrusted nodes has another in its subnet
_FAST, _SLOW = 8.0, 1 / 16  # a colluder's machine, relative to the others
_CHECK_CAUGHT_S = 5.0  # how often a colluder checks whether it was caught
_PATIENCE_S = 90.0  # how long a returning colluder waits for standing in its old subnet


class CommunitySwarm:
    """A community with five trusted nodes and `untrusted` others, of which `colluders` attack it.

    Some honest nodes share a subnet, and some colluders run a second identity in theirs.

    Args:
        sybils: the peers that surround each DHT key.
        verifiers: of each update, according to the charter.
        tactics: those that the colluders take in turn.
    """

    def __init__(
        self,
        world: World,
        untrusted: int,
        colluders: int,
        sybils: int,
        verifiers: int,
        tactics: Sequence[Tactic],
        check: str = ALL,
    ) -> None:
        self.world, self._tactics = world, tactics
        self.observer = Observer(world, verifiers, check)
        self._check = check
        self.coalition = Coalition(self.observer)
        self.roster = Roster(world)
        self.sybils = Sybils(world, lambda: [node.dht for node in self.running_nodes()], sybils)
        self.trusted: list[MemberNode] = []
        self.honest: list[MemberNode] = []  # and untrusted
        self.errors: list[str] = []
        self._untrusted, self._colluders, self._verifiers = untrusted, colluders, verifiers
        self._rng = world.rng_of("members")
        self._directory = Path()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Starts the nodes, with simulated clocks and randomness, and ends them on exit."""
        log = logging.getLogger("p2pnet")
        with ExitStack() as stack:
            self._directory = Path(stack.enter_context(TemporaryDirectory()))
            handlers = [ErrorCollector(self.errors)]
            stack.enter_context(patch.multiple(log, handlers=handlers, propagate=False))
            stack.enter_context(patch.object(os, "urandom", self.world.rng_of("os").randbytes))
            stack.enter_context(self.observer.watching())
            stack.enter_context(clocks_of(self.world))
            stack.callback(self.world.power_off)
            self._found()
            yield

    def running_nodes(self) -> list[MemberNode]:
        return [node for node in self.roster.nodes.values() if node.machine.alive]

    def start_user(
        self, act: Callable[[User], Coroutine[Any, Any, None]], *, governor: bool
    ) -> Any:
        """Runs a user's program, and returns its task. The user's node cannot answer by itself."""
        machine = self.world.machine(key=OWNER_KEY if governor else None)
        user = User(machine, self._router, self._directory / str(machine.number))
        return ProcessLoop(machine, self.errors).create_task(act(user))

    def failures(self) -> list[str]:
        """Honest nodes' uncaught exceptions, then the broken rules."""
        errors = (error for node in (*self.trusted, *self.honest) for error in node.errors)
        return [*dict.fromkeys((*self.errors, *errors)), *self.observer.violations.values()]

    def _found(self) -> None:
        machines = [self.world.machine() for _ in range(TRUSTED_NODES)]
        trusted = tuple(machine.peer_id for machine in machines)
        self.observer.trusted |= dict.fromkeys(trusted)
        governors = [OWNER_KEY.public_key]
        self.community_id = service_id_of(COMMUNITY_NAME, 1, governors, WALL_MS)
        changes = Changes(
            community=self.community_id,
            trust=trusted,
            access={"train": "owner"},
            verifiers=self._verifiers,
            check=self._check,
        )
        charter = charter_actions.begin(
            COMMUNITY_NAME, governors, 1, OWNER_KEY, WALL_MS, changes=changes
        )
        self._pin = Pin(self.community_id, charter)
        self.trusted = [self._start(MemberNode, machine) for machine in machines]
        self._router = self._start(MemberNode, self.world.machine(), 0.0)
        self.honest = [self._router]
        for number in range(1, self._untrusted - self._colluders):
            last = self.honest[-1].machine
            machine = self._beside(last) if number % _SHARING == 2 else self.world.machine()
            self.honest.append(self._start(MemberNode, machine))
        for number, tactic in zip(range(self._colluders), cycle(self._tactics), strict=False):
            colluder = self._collude(tactic, self.world.machine())
            self._watch(colluder, None)
            if number % _SHARING == 0:
                self._collude(Tactic.CHEAT, self._beside(colluder.machine))
        for node in self.roster.nodes.values():
            self.roster.add(node, announce=False)
        fill_routing_tables([node.dht for node in self.roster.nodes.values()])

    def _start(self, make: Callable[..., Any], machine: Machine, speed: float = SPEED) -> Any:
        speed *= self._rng.uniform(0.8, 1.25)
        node: MemberNode = make(machine, self.roster, self._pin, speed, MemberSession)
        node.lists.surround = self.sybils.surround
        node.on_event = self.observer.emitted
        node.server.witness = partial(self._answered, node.peer_id)
        node.server.hop = self._watched(node.peer_id, node.server.hop)
        return node

    def _answered(self, peer_id: str, method: str, raw: bytes, reply: bytes) -> None:
        if method == ROUND:
            request = pnode_pb2.RoundRequest.FromString(raw)
            self.observer.answered(peer_id, request, pnode_pb2.RoundReply.FromString(reply))

    def _watched(self, peer_id: str, hop: Handler) -> Handler:
        def watched(request: Request, *rest: Any) -> Any:
            if peer_id not in self.observer.trusted:
                self.observer.violated("an untrusted node is in an answer's path", short(peer_id))
            return hop(request, *rest)

        return watched

    # Colluders return under new keys

    def _collude(self, tactic: Tactic, machine: Machine) -> Colluder:
        make = partial(Colluder, self.coalition, tactic)
        speed = SPEED * (_SLOW if tactic is Tactic.CHEAT_SLOWLY else _FAST)
        colluder: Colluder = self._start(make, machine, speed)
        return colluder

    def _beside(self, other: Machine) -> Machine:
        """A new machine in the same subnet."""
        subnet, _, rest = other.addr.rpartition(".")
        port = rest.partition("/")[2]
        return self.world.machine(addr=f"{subnet}.{self._rng.randrange(2, 255)}/{port}")

    def _watch(self, colluder: Colluder, moves_at: float | None) -> None:
        """`moves_at`: when it moves to a fresh subnet, unless it has gained standing."""
        if moves_at is not None and self.world.now >= moves_at and not colluder.has_standing:
            self._replace(colluder, self.world.machine(), None)
        elif colluder.peer_id in self.observer.caught:
            self._replace(colluder, self._beside(colluder.machine), self.world.now + _PATIENCE_S)
        else:
            self.world.after(_CHECK_CAUGHT_S, self._watch, colluder, moves_at)

    def _replace(self, old: Colluder, machine: Machine, moves_at: float | None) -> None:
        self.roster.kill(old)
        new = self._collude(old.tactic, machine)
        self.roster.add(new, announce=True)
        for other in self._rng.sample(self.running_nodes(), TRUSTED_NODES):
            new.dht.meet(other.machine)
        self.world.after(_CHECK_CAUGHT_S, self._watch, new, moves_at)
