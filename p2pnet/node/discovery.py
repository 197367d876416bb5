"""How a node finds its swarm: by the members that it remembers, bootstrap peers and neighbours."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

import trio

from p2pnet.base.backoff import Backoff
from p2pnet.bootstrap.joining import NEAR_MAX, Joining, Rendezvous
from p2pnet.bootstrap.probe import probe
from p2pnet.bootstrap.sources import read_all
from p2pnet.dht.wire import KAD_PROTOCOL
from p2pnet.errors import RemoteError
from p2pnet.features.hivemind.bootstrap import look_up
from p2pnet.gossip.snapshot import Known
from p2pnet.net.interfaces import reachable_addrs
from p2pnet.net.mdns import Lan
from p2pnet.net.multiaddr import parse
from p2pnet.net.network import PeerInfo
from p2pnet.node.persistence import SavedState

if TYPE_CHECKING:
    from p2pnet.node.pnode import PNode

NEIGHBOURS_S = 2.0  # for others on the local network to answer before a node begins a new swarm
REREAD_FIRST_S, REREAD_LONGEST_S = 10.0, 600.0  # between readings of the sources while alone
PROBES_MAX = 4

logger = logging.getLogger(__name__)


class Discovery:
    """Starts `Joining` with all that a node knows. Runs on trio."""

    def __init__(self, node: PNode) -> None:
        self._node, self._config, self._network = node, node.config, node.network
        config, rng, gossip, dht = node.config, node.rng, node.gossip, node.dht
        shared = config.kad_protocol != KAD_PROTOCOL
        self._rendezvous = Rendezvous(
            node.network, gossip, dht, rng=rng, provides=not config.client, shared=shared
        )
        joined, self._neighbours = trio.open_memory_channel[str](NEAR_MAX)
        self.joining = Joining(
            node.network,
            gossip,
            dht,
            self._rendezvous,
            rng=rng,
            client=config.client,
            joined_near=joined.send_nowait,
        )
        self.remembered = SavedState(node.data.path, node.network.peer_id, gossip, dht, rng=rng)
        self._known: Sequence[Known] = ()
        self._lan: Lan | None = None

    async def recall(self, nursery: trio.Nursery) -> None:
        """Lists the members of the last run, and gives the DHT its records back."""
        self._known = await self.remembered.members()
        self.joining.recall(self._known)
        await nursery.start(self.remembered.restore)

    async def start(self, nursery: trio.Nursery) -> tuple[bool, str]:
        """Tries everybody; returns whether there is nobody, and whom we joined nearby if so."""
        config = self._config
        ways_in = {
            way.name: partial(look_up, way, config.kad_protocol, self._node.rng)
            for way in config.ways_in
        }
        nursery.start_soon(self.joining.run, config.bootstrap, ways_in)
        nursery.start_soon(self._rendezvous.run)
        if not config.client:
            nursery.start_soon(self._warn_of_black_holes)
            nursery.start_soon(self._reread_sources)
        alone = not (config.bootstrap or self._known or ways_in or config.bootstrap_unread)
        neighbour = await self._find_neighbour(nursery, alone=alone) if config.lan else ""
        return alone and not neighbour, neighbour

    async def announce_neighbours(self, joined: Callable[[str], None]) -> None:
        """Passes on whom else we join on the local network, until cancelled."""
        async for peer_id in self._neighbours:
            joined(peer_id)

    def addrs_changed(self) -> None:
        """This machine has other addresses, so perhaps other neighbours."""
        if self._lan is not None:
            self._lan.addrs_changed()

    @property
    def _is_alone(self) -> bool:
        me = self._network.peer_id
        return not any(
            member.state.live and member.peer_id != me for member in self._node.gossip.members()
        )

    async def _reread_sources(self) -> None:
        """Reads the sources again while alone: a list may have been unreachable, or outdated."""
        await self.joining.tried.wait()
        backoff = Backoff(REREAD_FIRST_S, REREAD_LONGEST_S, rng=self._node.rng)
        sources = self._config.bootstrap_sources
        while sources is not None:
            await trio.sleep(backoff.failed())
            if not self._is_alone:
                backoff = Backoff(REREAD_FIRST_S, REREAD_LONGEST_S, rng=self._node.rng)
                continue
            read = partial(read_all, sources, optional="all")
            found = await trio.to_thread.run_sync(read, abandon_on_cancel=True)  # type: ignore[call-arg]
            if found.addrs:
                self.joining.start_from(found.addrs)

    async def _warn_of_black_holes(self) -> None:
        """Says so if nobody could be joined because large packets are lost."""
        await self.joining.tried.wait()
        config = self._config
        keypair = self._node.keypair if config.members or config.authorities else None
        for addr in config.bootstrap[:PROBES_MAX]:
            if self.joining.progress.reached or parse(addr).peer_id == self._network.peer_id:
                continue
            try:
                if hole := await probe(addr, keypair, config.credentials):
                    logger.warning("%s: %s", hole.problem, hole.advice)
                    return
            except RemoteError as error:
                logger.debug("could not probe %s: %s", addr, error)

    async def _find_neighbour(self, nursery: trio.Nursery, *, alone: bool) -> str:
        def found(peer: PeerInfo) -> None:
            if self._config.joins_lan:
                self.joining.neighbour_found(peer)

        listening = self._network.listening
        self._lan = Lan(self._network.peer_id, lambda: reachable_addrs(listening), found)
        nursery.start_soon(self._lan.run)
        if self._config.joins_lan and self._lan.has_any and alone:
            with trio.move_on_after(NEIGHBOURS_S):
                return await self._neighbours.receive()
        return ""
