"""Offers the swarm's networks to hivemind: announces them in its DHT and answers calls."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Sequence

from p2pnet.base.core import keep_latest
from p2pnet.base.keys import short
from p2pnet.base.tasks import for_each, wait_until_set
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import P2PNetError, UnreachableError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.hivemind.experts.batching_shell import Batcher
from p2pnet.hivemind.experts.discovery_shell import NetworkFinder
from p2pnet.hivemind.experts.offered_network import OfferedNetwork
from p2pnet.hivemind.experts.server_shell import ConnectionHandler
from p2pnet.hivemind.experts.uids import Expert, external_uids
from p2pnet.hivemind.supervision import UNWIND_S, close_all
from p2pnet.hivemind.swarm.daemon_shell import Daemon
from p2pnet.hivemind.swarm.dht_entries import Claims, Directory, Place

logger = logging.getLogger(__name__)

SEARCH_EVERY_S = 2.0  # interval between searches for networks
MISSED_S = 30.0  # a network that is missing for this long is withdrawn
LOCATE_S = 1.0  # minimum interval between lookups of all VNodes' hosts
LOCATED_AT_ONCE = 8  # networks
LOCATED_A_SECOND = 200  # rate limit in VNodes, since each lookup queries several peers
GRAPH_S = 10.0
WARNINGS_MAX = 256
_SLEEP_MAX_S = 60.0


class Offering:
    """Offers networks through a daemon while `run` runs.

    Args:
        networks: see `NetworkFinder`.
        handler: the daemon's, which answers the calls.
    """

    def __init__(
        self, session: Session, daemon: Daemon, networks: Sequence[str], handler: ConnectionHandler
    ) -> None:
        self._session = session
        self._daemon = daemon
        self._finder = NetworkFinder(session, networks)
        self._batcher = Batcher()
        self._handler = handler
        self._offered: dict[str, OfferedNetwork] = {}  # by id
        self._seen: dict[str, float] = {}  # when a network was last found, by id
        self._directory = Directory()
        self._claims = Claims(daemon.peer_id)
        self._changed = asyncio.Event()
        self._closing: dict[asyncio.Task[None], str] = {}  # networks' names
        self._warned: dict[str, None] = {}

    async def run(self) -> None:
        """Offers the networks until cancelled; then commits what was trained."""
        self._handler.experts = {}  # those of an earlier run are closed
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._find())
                tasks.create_task(self._locate())
                tasks.create_task(self._store())
        finally:
            await asyncio.wait([asyncio.ensure_future(self._batcher.close())], timeout=UNWIND_S)
            closing = [(network.info.name, network.close()) for network in self._offered.values()]
            await close_all([*closing, *((name, task) for task, name in self._closing.items())])

    # Finding networks

    async def _find(self) -> None:
        while True:
            try:
                await self._offer(await self._finder.find())
            except P2PNetError as error:
                logger.info("the search for networks failed: %s", error)
            await asyncio.sleep(SEARCH_EVERY_S)

    async def _offer(self, found: Sequence[NetworkInfo]) -> None:
        now = time.monotonic()
        seen = {network_id: self._seen[network_id] for network_id in self._offered}
        self._seen = seen | {info.network_id: now for info in found}
        new = [info for info in found if info.network_id not in self._offered]
        graphs = await asyncio.gather(*map(self._graph, new))
        renamed = {info.name: info.network_id for info in found}
        gone = [
            network_id
            for network_id, network in self._offered.items()
            if now - self._seen[network_id] > MISSED_S
            or renamed.get(network.info.name, network_id) != network_id
        ]
        for network_id in gone:
            network = self._offered.pop(network_id)
            logger.info("network %s is no longer offered", network.info.name)
            self._directory.withdraw(network.info.name)
            task = asyncio.ensure_future(network.close())
            self._closing[task] = network.info.name
            task.add_done_callback(self._closing.pop)
        for info, graph in zip(new, graphs, strict=True):
            if graph is not None:
                self._begin(info, graph)
        if gone or new:
            self._handler.experts = self._served()
            self._claims.offer(list(self._handler.experts), time.time())
            self._changed.set()

    def _served(self) -> dict[str, tuple[OfferedNetwork, Expert]]:
        """The experts of all networks, by uid."""
        networks = self._offered.values()
        elsewhere = external_uids(network.graph for network in networks)
        experts = {one.uid: (network, one) for network in networks for one in network.experts}
        for uid in elsewhere:
            if uid in experts and uid not in self._warned:
                logger.warning(
                    "%s of network %s is not offered: network %s uses a hivemind server's expert "
                    "with the same uid. Rename one of them",
                    uid, experts[uid][0].info.name, elsewhere[uid],
                )  # fmt: skip
                keep_latest(self._warned, uid, None, WARNINGS_MAX)
        return {uid: experts[uid] for uid in experts if uid not in elsewhere}

    async def _graph(self, info: NetworkInfo) -> CompiledGraph | None:
        try:
            async with asyncio.timeout(GRAPH_S):
                return from_json((await self._session.status(info)).graph)
        except (P2PNetError, TimeoutError) as error:
            logger.info("cannot get the graph of network %s yet: %s", info.name, error)
            return None

    def _begin(self, info: NetworkInfo, graph: CompiledGraph) -> None:
        taken = [expert.uid for one in self._offered.values() for expert in one.experts]
        network = OfferedNetwork(self._session, info, graph, self._batcher, taken)
        self._offered[info.network_id] = network
        uids = ", ".join(expert.uid for expert in network.experts)
        logger.info("network %s is offered as %s", info.name, uids or "no expert")

    # Locating VNodes

    async def _locate(self) -> None:
        while True:
            networks = [network.info for network in self._offered.values()]
            await for_each(networks, self._locate_one, LOCATED_AT_ONCE)
            vnodes = sum(len(network.vnodes) for network in networks)
            await asyncio.sleep(max(LOCATE_S, vnodes / LOCATED_A_SECOND))

    async def _locate_one(self, info: NetworkInfo) -> None:
        try:
            rows = await self._session.where_is(info)
        except P2PNetError as error:
            logger.info("cannot look up the hosts of %s: %s", info.name, error)
            return
        now = time.time()
        places = [
            Place(
                row.vnode,
                row.peer_id,
                tuple(row.addrs),
                row.term,
                row.role,
                row.cid,
                now + row.expires_in_s,
            )
            for row in rows
        ]
        if info.network_id in self._offered:
            self._directory.update(info.name, places, now)
            self._changed.set()

    # Records in hivemind's DHT

    async def _store(self) -> None:
        starts = self._daemon.starts
        while True:
            await self._daemon.up()
            now = time.time()
            if self._daemon.starts != starts:
                starts = self._daemon.starts
                self._directory.renew_all(now)
                self._claims.renew_all(now)
            self._changed.clear()
            items, uids = self._directory.due(now), self._claims.due(now)
            if not items and not uids:
                await self._until_due()
                continue
            try:
                await self._daemon.store(items)
                await self._claim(uids)
            except UnreachableError as error:
                logger.info("the records in hivemind's DHT were not renewed: %s", error)

    async def _claim(self, uids: Sequence[str]) -> None:
        found = await self._daemon.get(uids, latest=True)
        items, lost = self._claims.resolve(uids, found, time.time())
        for holder, (first, *others) in lost.items():
            logger.warning(
                "peer %s already offers %s in hivemind's DHT: this gateway stands by for it",
                short(holder),
                f"{first} and {len(others)} more" if others else first,
            )
        await self._daemon.store(items)

    async def _until_due(self) -> None:
        deadlines = (self._directory.deadline(), self._claims.deadline())
        due = min((one for one in deadlines if one is not None), default=math.inf)
        await wait_until_set(self._changed, min(_SLEEP_MAX_S, max(0.0, due - time.time())))
