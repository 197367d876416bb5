"""Peer discovery through the members of the last run, bootstrap peers and the local network."""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import trio

from p2pnet.base.backoff import Backoff
from p2pnet.base.keys import KeyPair
from p2pnet.bootstrap.joining import NEAR_MAX, Joining, Rendezvous
from p2pnet.bootstrap.probe import probe
from p2pnet.bootstrap.sources import BOOTSTRAP_LOOKUP, read_all
from p2pnet.dht.wire import KAD_PROTOCOL
from p2pnet.errors import RemoteError, UnreachableError
from p2pnet.gossip.gossip_shell import Gossip
from p2pnet.gossip.snapshot import KnownMember
from p2pnet.net.interfaces import reachable_addrs
from p2pnet.net.libp2p import Libp2pNetwork
from p2pnet.net.mdns import MdnsDiscovery
from p2pnet.net.multiaddr import parse
from p2pnet.net.network import PeerInfo
from p2pnet.node.list_store_shell import NodeDht
from p2pnet.node.node_config import NodeConfig
from p2pnet.node.persistence import SavedState
from p2pnet.records.record import OpenRecord
from p2pnet.records.swarm_key import LinkHolders

if TYPE_CHECKING:
    from p2pnet.net.mdns import MdnsDiscovery

T = TypeVar("T")

NEIGHBOURS_S = 2.0  # how long to wait for peers on the local network before starting a new swarm
# backoff for rereading the bootstrap sources while alone
REREAD_FIRST_S, REREAD_LONGEST_S = 10.0, 600.0
PROBES_MAX = 4
SETTLE_S_MAX = 10.0  # how long a query waits for the first attempt to join
DHT_TIMEOUT_S, QUERY_TIMEOUT_S = 10.0, 25.0  # per attempt, and in total
DISCOVER_TRIES, DISCOVER_RETRY_S = 3, 1.0


logger = logging.getLogger(__name__)


class Discovery:
    """Joins the swarm through every source of peers, and then runs DHT queries. Runs on trio."""

    def __init__(
        self,
        config: NodeConfig,
        directory: Path,
        keypair: KeyPair,
        network: Libp2pNetwork,
        gossip: Gossip,
        dht: NodeDht,
        rng: random.Random,
        holders: LinkHolders | None,
    ) -> None:
        self._holders = holders
        self._config, self._keypair, self._rng = config, keypair, rng
        self._network, self._gossip, self._dht = network, gossip, dht
        shared = config.kad_protocol != KAD_PROTOCOL
        self._rendezvous = Rendezvous(
            network, gossip, dht, rng=rng, provides=not config.client, shared=shared
        )
        joined, self._neighbours = trio.open_memory_channel[str](NEAR_MAX)
        self.joining = Joining(
            network,
            gossip,
            dht,
            self._rendezvous,
            rng=rng,
            client=config.client,
            joined_near=joined.send_nowait,
        )
        self.saved = SavedState(
            directory, network.peer_id, gossip, dht, rng=rng, trusted=lambda: dht.policy().trusted
        )
        self._known: Sequence[KnownMember] = ()
        self._lan: MdnsDiscovery | None = None
        self._lan_scope = trio.CancelScope()

    async def restore(self, nursery: trio.Nursery) -> None:
        """Restores the members and DHT records of the last run."""
        self._known = await self.saved.read_members()
        self.joining.recall(self._known)
        await nursery.start(self.saved.restore_records)

    async def start(self, nursery: trio.Nursery) -> tuple[bool, str]:
        """Starts joining. Returns whether this is a new swarm, and the local peer that it joined,
        if any.
        """
        config = self._config
        hivemind_swarms = {
            source.name: partial(BOOTSTRAP_LOOKUP.load(), source, config.kad_protocol, self._rng)
            for source in config.hivemind_swarms
        }
        nursery.start_soon(self.joining.run, config.bootstrap, hivemind_swarms)
        nursery.start_soon(self._rendezvous.run)
        if not config.client:
            nursery.start_soon(self._warn_of_black_holes)
            nursery.start_soon(self._reread_sources)
        alone = not (config.bootstrap or self._known or hivemind_swarms or config.bootstrap_unread)
        alone = alone and config.community is None
        neighbour = await self._find_neighbour(nursery, alone=alone) if config.lan else ""
        return alone and not neighbour, neighbour

    async def announce_gateways(self, joined: Callable[[str], None]) -> None:
        """Calls `joined` with each further peer joined on the local network, until cancelled."""
        async for peer_id in self._neighbours:
            joined(peer_id)

    def restart_lan(self) -> None:
        """Restarts local discovery after this machine's addresses or its link have changed."""
        if self._lan is not None:
            self._lan.restart()

    def leave_lan(self) -> None:
        """Stops local discovery for good, in both directions."""
        self._lan_scope.cancel()

    async def settle(self) -> None:
        """Waits for the first attempt to join. Raises UnreachableError if a client found nobody."""
        with trio.move_on_after(SETTLE_S_MAX):
            await self.joining.tried.wait()
        if self._config.client and not any(member.state.live for member in self._gossip.members()):
            raise UnreachableError(self.joining.why_alone())

    async def query(self, operation: Callable[[], Awaitable[T]]) -> T:
        """Runs a DHT operation for the user, with retries. Times out before the user's call."""
        with trio.move_on_after(QUERY_TIMEOUT_S):
            await self.settle()
            for _ in range(DISCOVER_TRIES - 1):
                try:
                    return await operation()
                except UnreachableError:  # the swarm is busy, or has just lost many peers
                    await trio.sleep(DISCOVER_RETRY_S)
                    self.joining.refresh()
            return await operation()
        raise UnreachableError("the DHT did not answer in time: try again in a moment")

    async def get(self, key: bytes) -> list[OpenRecord]:
        """Looks up the records under a key, as a `query`."""
        return await self.query(lambda: self._dht.get(key, DHT_TIMEOUT_S))

    @property
    def _is_alone(self) -> bool:
        me = self._network.peer_id
        return not any(
            member.state.live and member.peer_id != me for member in self._gossip.members()
        )

    async def _reread_sources(self) -> None:
        """Rereads the bootstrap sources while alone, since a list may have been unreachable or
        outdated.
        """
        await self.joining.tried.wait()
        backoff = Backoff(REREAD_FIRST_S, REREAD_LONGEST_S, rng=self._rng)
        sources = self._config.bootstrap_sources
        while sources is not None:
            await trio.sleep(backoff.failed())
            if not self._is_alone:
                backoff = Backoff(REREAD_FIRST_S, REREAD_LONGEST_S, rng=self._rng)
                continue
            read = partial(read_all, sources, optional="all")
            found = await trio.to_thread.run_sync(read, abandon_on_cancel=True)  # type: ignore[call-arg]
            if found.addrs:
                self.joining.start_from(found.addrs)

    async def _warn_of_black_holes(self) -> None:
        """Warns if joining failed because large packets are dropped (an MTU black hole)."""
        await self.joining.tried.wait()
        config = self._config
        keypair = self._keypair if config.members or config.authorities else None
        key = None if self._holders is None else self._holders.key
        for addr in config.bootstrap[:PROBES_MAX]:
            if self.joining.progress.reached or parse(addr).peer_id == self._network.peer_id:
                continue
            try:
                if hole := await probe(addr, keypair, config.credentials, key):
                    logger.warning("%s: %s", hole.problem, hole.advice)
                    return
            except RemoteError as error:
                logger.debug("could not probe %s: %s", addr, error)

    async def _find_neighbour(self, nursery: trio.Nursery, *, alone: bool) -> str:
        def found(peer: PeerInfo, swarm_id: str) -> None:
            if self._joins_neighbour(peer.peer_id, swarm_id):
                self.joining.neighbour_found(peer)

        async def run(lan: MdnsDiscovery) -> None:
            with self._lan_scope:
                await lan.run()

        listening = self._network.listening
        self._lan = MdnsDiscovery(
            self._network.peer_id, lambda: reachable_addrs(listening), self._swarm_id, found
        )
        nursery.start_soon(run, self._lan)
        if self._holders is None and self._config.joins_lan and self._lan.has_any and alone:
            with trio.move_on_after(NEIGHBOURS_S):
                return await self._neighbours.receive()
        return ""

    def _swarm_id(self) -> str:
        return "" if self._holders is None else self._holders.key.swarm_id

    def _joins_neighbour(self, peer_id: str, swarm_id: str) -> bool:
        """Whether to dial a node on the local network. One with our own identity gets a warning."""
        if peer_id == self._network.peer_id:
            return True
        if self._holders is None:
            return self._config.joins_lan and not swarm_id
        return swarm_id == self._swarm_id() or peer_id in self._holders.key.known_members
