"""The shell of `LeaderTakeover`: watches networks whose logs or VNodes are on this node."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import KW_ONLY, dataclass

from p2pnet.base.core import keep_latest
from p2pnet.base.driver import Driver, TaskSet
from p2pnet.errors import P2PNetError, RemoteError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import UNKNOWN_NETWORK
from p2pnet.log.history import History
from p2pnet.log.stores import LogInStore, open_store
from p2pnet.orchestrator import leader_takeover
from p2pnet.orchestrator.controller_events import CallHost, HostFailed, HostReplied
from p2pnet.orchestrator.controller_shell import call_host
from p2pnet.records.keyspace import by_distance, network_key

logger = logging.getLogger(__name__)


SCAN_EVERY_S = 1.0  # for networks whose logs or VNodes are here
SCAN_STORE_EVERY_S = 30.0
REMEMBERED_S = 120.0


@dataclass(eq=False)
class LeaderTakeoverShell:
    """Drives a `LeaderTakeover`. Runs on the gRPC thread.

    Args:
        local_networks: returns the networks whose logs or VNodes are on this node.
        holds: returns the term in which this node orchestrates a network, or 0.
        take_over: starts claiming a network; raises P2PNetError.
        is_stored: returns whether a network needs no orchestrator until it is used.
        state_url: a state store; the networks whose logs are in it are watched too.

    Attributes:
        known: see `LeaderTakeover.known`.
    """

    swarm: Peers
    local_networks: Callable[[], Iterable[leader_takeover.KnownNetwork]]
    _: KW_ONLY
    holds: Callable[[str], int]
    take_over: Callable[[leader_takeover.KnownNetwork, str], Awaitable[object]]
    is_stored: Callable[[str], bool]
    state_url: str = ""

    def __post_init__(self) -> None:
        self._stored: dict[str, LogInStore] = {}
        self._warned: dict[str, str] = {}
        self._core = leader_takeover.LeaderTakeover(self.swarm.keypair.peer_id)
        self._driver = Driver[leader_takeover.Event, leader_takeover.Effect, None](
            self._core, self._carry_out, self.swarm.now
        )
        self.known = self._core.known
        self._seen_at: dict[str, float] = {}
        self._tasks = TaskSet("leader takeover")

    def start(self) -> None:
        self._tasks.spawn(self._watch())
        if self.state_url:
            self._tasks.spawn(self._watch_store())

    async def close(self) -> None:
        """Stops watching."""
        self._driver.close()
        await self._tasks.close()

    def members_changed(self) -> None:
        """Passes the live members to the core."""
        alive = tuple(member.peer_id for member in self.swarm.members() if member.alive)
        self._driver.feed(leader_takeover.Alive(alive))

    def over(self, history: History, *, superseded: bool) -> None:
        """Watches a network that this node has stopped orchestrating, or has lost the race for."""
        network = leader_takeover.of_history(history)
        if network is not None:
            self._network_seen(network)
        if superseded:  # perhaps by a node that is dead by now
            self._driver.feed(leader_takeover.Failed(history.network_id))

    def successors(self, history: History) -> list[str]:
        """The peers that may take a network over from this node, by rank."""
        known = leader_takeover.of_history(history)
        if known is None or known.closed:
            return []
        alive = [member.peer_id for member in self.swarm.members() if member.alive]
        me = self.swarm.keypair.peer_id
        able = [peer for peer in known.candidates if peer in alive and peer != me]
        return by_distance(network_key(history.network_id), able)

    async def _watch(self) -> None:
        while True:
            for network in self.local_networks():
                self._network_seen(network)
            self._forget_old()
            self.members_changed()
            await asyncio.sleep(SCAN_EVERY_S)

    async def _watch_store(self) -> None:
        closed: dict[str, None] = {}
        while True:
            try:
                store = await asyncio.to_thread(open_store, self.state_url)
                found = await asyncio.to_thread(store.networks)
            except P2PNetError as error:
                logger.warning("cannot list the logs in %s: %s", self.state_url, error)
                found = []
            active = [network_id for network_id in found if network_id not in closed]
            for network_id in active[: leader_takeover.WATCHED_LOGS_MAX]:
                log = self._stored.setdefault(network_id, LogInStore(store, network_id))
                try:
                    network = leader_takeover.of_history(await log.history())
                except P2PNetError as error:
                    self._warn_once(network_id, error)
                    continue
                if network is not None:
                    self._network_seen(network)
                    if network.closed:
                        closed[network_id] = None
                        del self._stored[network_id]
            await asyncio.sleep(SCAN_STORE_EVERY_S)

    def _warn_once(self, network_id: str, error: P2PNetError) -> None:
        if self._warned.get(network_id) != str(error):
            keep_latest(self._warned, network_id, str(error), leader_takeover.WATCHED_LOGS_MAX)
            logger.warning("cannot read the log of network %s: %s", network_id, error)

    def _network_seen(self, network: leader_takeover.KnownNetwork) -> None:
        if self.is_stored(network.network_id):
            if self.known(network.network_id) is not None:
                self._driver.feed(leader_takeover.Forget(network.network_id))
        elif self.known(network.network_id) != network:
            self._driver.feed(network)
        if self.known(network.network_id) is not None:
            self._seen_at[network.network_id] = self.swarm.now()

    def _carry_out(self, effect: leader_takeover.Effect) -> None:
        if isinstance(effect, CallHost):
            self._tasks.spawn(self._ask(effect))
        else:
            self._tasks.spawn(self._claim(effect))

    def _forget_old(self) -> None:
        """Forgets networks whose logs and VNodes have been gone from this node for a while."""
        now = self.swarm.now()
        for network_id in [key for key, at in self._seen_at.items() if now > at + REMEMBERED_S]:
            if not self.holds(network_id):
                del self._seen_at[network_id]
                self._driver.feed(leader_takeover.Forget(network_id))

    async def _ask(self, effect: CallHost) -> None:
        if effect.host != self.swarm.keypair.peer_id:
            self._driver.feed(await call_host(self.swarm, effect))
        elif self.holds(effect.request.network_id):
            self._driver.feed(HostReplied(effect, None))
        else:
            self._driver.feed(HostFailed(effect, "it has restarted", UNKNOWN_NETWORK))

    async def _claim(self, effect: leader_takeover.TakeOver) -> None:
        network = self.known(effect.network_id)
        if network is None or network.term != effect.term or self.holds(effect.network_id):
            return  # another orchestrator has claimed it meanwhile
        try:
            await self.take_over(network, effect.reason)
        except P2PNetError as error:
            level = logging.INFO if isinstance(error, RemoteError) else logging.WARNING
            logger.log(
                level, "cannot take over network %s: %s", network.parsed_manifest.name, error
            )
            self._driver.feed(leader_takeover.Failed(effect.network_id))
