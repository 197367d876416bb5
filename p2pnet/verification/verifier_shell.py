"""The orchestrator's verifier: keeps hosts' reputations, and tracks which hosts are registered."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, partial
from pathlib import Path

from p2pnet.base.driver import TaskSet
from p2pnet.errors import P2PNetError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.peers import Peers
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.training.journal import Journal
from p2pnet.orchestrator.training.verifier import Verifier
from p2pnet.records.credentials import revocations_id, revoked
from p2pnet.records.keyspace import service_key
from p2pnet.records.policy import Policy
from p2pnet.records.seats import SeatLookup
from p2pnet.v1.orchestrator_pb2 import StandingsReply, StandingsRequest
from p2pnet.verification.arbiter import Arbiter
from p2pnet.verification.reputation import Reputation
from p2pnet.verification.reputation_file import PersistentReputation
from p2pnet.verification.standings_shell import ReplicatedStandings
from p2pnet.verification.step_verification import StepVerification
from p2pnet.verification.verified_steps import VerifiedSteps

logger = logging.getLogger(__name__)

TRUST_REFRESH_S = 5.0
LOOKUP_TIMEOUT_S = 5.0


class _DrawnRandom(random.Random):
    """Shuffles and samples with the numbers that a function draws."""

    def __init__(self, draw: Callable[[], float]) -> None:
        super().__init__(draw())
        self._draw = draw

    def random(self) -> float:
        return self._draw()


class NodeVerifier(Verifier):
    """Verification for all networks that this node orchestrates. Runs on the gRPC thread.

    Args:
        draw: returns a random number in [0, 1) that no other peer can predict.
        path: the file for reputations, beside that for standings; None keeps both in memory.
        graphs: returns the graphs of those networks.
    """

    def __init__(
        self,
        swarm: Peers,
        draw: Callable[[], float],
        path: Path | None,
        graphs: Callable[[], Iterable[CompiledGraph]],
    ) -> None:
        self._swarm, self._draw, self._graphs = swarm, draw, graphs
        self._path = path
        self._vouched: dict[str, frozenset[str]] = {}  # host -> authorities
        self._revoked: dict[str, frozenset[str]] = {}  # authority -> hosts
        self._file = None if path is None else PersistentReputation(path)
        self.reputation = self._file or Reputation()
        self._tasks = TaskSet("the verifier")
        self._tasks.spawn(self._refresh_registrations())
        if self._file is not None:
            self._tasks.spawn(self._file.run())

    def arbiter(self, network: ControllerState) -> Arbiter:
        """Creates a network's arbiter."""
        return Arbiter(
            network.graph.check_mode,
            self.reputation,
            self._draw,
            network.referee,
            partial(self._is_registered, network.graph),
            self._group,
            is_exempt=bool(network.exempt_host),
        )

    def rng(self) -> random.Random:
        """Creates a source of randomness that no other peer can predict."""
        return _DrawnRandom(self._draw)

    def policy(self) -> Policy:
        return self._swarm.policy()

    @cached_property
    def standings(self) -> ReplicatedStandings:
        """The standings of the community's volunteers."""
        path = None if self._path is None else self._path.with_name("standings")
        standings = ReplicatedStandings(self._swarm, path)
        self._tasks.spawn(standings.run())
        return standings

    async def serve_standings(
        self, request: StandingsRequest, callers: Sequence[str]
    ) -> StandingsReply:
        return await self.standings.serve(request, callers)

    @property
    def seats(self) -> SeatLookup:
        """The community's invitations, and the machines that have their seats."""
        return self._swarm.seats

    def for_steps(self, network: ControllerState, journal: Journal) -> VerifiedSteps:
        graph = network.graph
        return VerifiedSteps(network, StepVerification(graph, self.arbiter(network)), journal)

    async def close(self) -> None:
        await self._tasks.close()
        if self._file is not None:
            await self._file.save()
        if "standings" in vars(self):
            await self.standings.save()

    def _group(self, host: str) -> str:
        groups = (member.ip_group for member in self._swarm.members() if member.peer_id == host)
        return next(groups, "") or host

    def _is_registered(self, graph: CompiledGraph, host: str) -> bool:
        """An authority counts only once its list of revocations is known."""
        authorities = self._vouched.get(host, frozenset()).intersection(graph.trusted.split())
        return any(host not in self._revoked.get(each, (host,)) for each in authorities)

    async def _refresh_registrations(self) -> None:
        while True:
            wanted = (name for graph in self._graphs() for name in graph.trusted.split())
            for authority in dict.fromkeys(wanted):
                try:
                    records = await self._swarm.find_records(
                        service_key(revocations_id(authority)), timeout_s=LOOKUP_TIMEOUT_S
                    )
                    self._revoked[authority] = revoked(authority, records)
                except P2PNetError as error:  # known revocations remain in effect
                    logger.info("cannot look up the revocations of %s: %s", authority, error)
            self._vouched = {
                member.peer_id: frozenset(member.authorities)
                for member in (self._swarm.members() if self._revoked else ())
                if member.authorities
            }
            await asyncio.sleep(TRUST_REFRESH_S)
