"""Joins a hivemind swarm through a running daemon, and uses its DHT."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import Any

from hivemind.dht.node import DHTNode
from hivemind.dht.protocol import ValidationError
from hivemind.dht.routing import DHTID
from hivemind.p2p import PeerID
from hivemind.utils.multiaddr import Multiaddr

from p2pnet.errors import UsageError
from p2pnet.hivemind.swarm import daemon_errors
from p2pnet.hivemind.swarm.dht_storage import (
    CACHED_BYTES_MAX,
    TABLE_BYTES_MAX,
    BoundedStorage,
    Readable,
)
from p2pnet.hivemind.swarm.p2pd_shell import DaemonError, GoDaemon

ANSWER_TIMEOUT_S = 15.0
HANDLER_TIMEOUT_S = 10.0


@dataclass(frozen=True, slots=True)
class DaemonLink:
    """A running daemon and its `DHTNode`."""

    daemon: GoDaemon
    node: Any

    async def serve(self, handler: Any) -> None:
        """Answers peers' calls with a hivemind `ServicerBase`; raises DaemonError."""
        await self._bounded(handler.add_p2p_handlers(self.daemon.p2p))

    async def addrs(self) -> tuple[str, ...]:
        """Its current multiaddrs, with /p2p/; raises DaemonError, also if the daemon hangs."""
        work = self.daemon.p2p.get_visible_maddrs(latest=True)
        try:
            seen = await self._bounded(work, ANSWER_TIMEOUT_S)
        except ValueError:  # the machine is offline
            return ()
        return tuple(str(addr) for addr in seen)

    def close(self) -> None:
        """Stops the node's background tasks."""
        self.node.is_alive = False
        if self.node.cache_refresh_task is not None:
            self.node.cache_refresh_task.cancel()

    async def _bounded(self, work: Awaitable[Any], timeout_s: float = HANDLER_TIMEOUT_S) -> Any:
        try:
            return await self.daemon.while_it_runs(work, timeout_s)
        except TimeoutError:
            raise DaemonError(daemon_errors.hung(timeout_s)) from None


logger = logging.getLogger(__name__)

SWARM_DIAL_S = 10.0
JOIN_TIMEOUT_S = 20.0


def check_peers(addrs: Sequence[str]) -> None:
    """Raises UsageError if an initial peer's multiaddr is invalid."""
    for addr in addrs:
        where, peer_id = _split(addr)
        try:
            Multiaddr(where)
            PeerID.from_base58(peer_id)
        except Exception as error:  # hivemind raises many types
            raise UsageError(
                f"--initial-peers: {addr[:200]!r} is not a multiaddr of a hivemind peer ({error}): "
                "copy the one that a hivemind server prints at its start, such as "
                "/ip4/203.0.113.7/tcp/31337/p2p/12D3… or …/p2p/Qm…"
            ) from None


async def join(daemon: GoDaemon, peers: Sequence[str], held: BoundedStorage | None) -> DHTNode:
    """Makes the daemon a peer of the DHT of these peers, or of a new DHT.

    Args:
        peers: multiaddrs with /p2p/; one that answers is enough. Empty: a new DHT.
        held: the storage of the node before a restart (its `protocol.storage`).

    Raises:
        DaemonError: the daemon has died, or the swarm is unreachable or refuses it.
    """
    reached = await _dial(daemon, peers)
    try:
        node = await daemon.while_it_runs(
            DHTNode.create(
                daemon.p2p,
                # A restarted peer keeps its position in the DHT.
                DHTID.generate(source=daemon.p2p.peer_id.to_base58()),
                initial_peers=[f"/p2p/{peer_id}" for peer_id in reached] or None,
                record_validator=Readable(),
            ),
            JOIN_TIMEOUT_S,
        )
    except TimeoutError:
        raise DaemonError(daemon_errors.not_joined("it did not answer in time", ())) from None
    except (RuntimeError, ValidationError) as error:
        addrs = [str(addr) for addr in await daemon.p2p.get_visible_maddrs()]
        raise DaemonError(daemon_errors.not_joined(str(error), addrs)) from error
    storage = BoundedStorage(TABLE_BYTES_MAX) if held is None else held
    storage.copy_from(node.protocol.storage)  # what peers have already sent
    node.protocol.storage, node.protocol.cache = storage, BoundedStorage(CACHED_BYTES_MAX)
    return node


async def stay(
    link: DaemonLink, peers: Sequence[str], rng: random.Random
) -> daemon_errors.Problem | None:
    """Checks that a peer of the DHT answers, and rejoins through `peers` if none is known.

    hivemind forgets peers that do not answer, and never rejoins by itself. Returns the problem,
    or None if the DHT is reachable.

    Raises:
        DaemonError: the daemon has died.
    """
    daemon, node = link.daemon, link.node
    known = list(node.protocol.routing_table.uid_to_peer_id.values())
    if not peers and not known:
        return None  # a new swarm without other peers yet
    try:
        if known and await _answers(daemon, node, rng.choice(known)):
            return None
        if len(node.protocol.routing_table.uid_to_peer_id) > 0 or not peers:
            return None
        for peer_id in await _dial(daemon, peers):
            if await _answers(daemon, node, PeerID.from_base58(peer_id)):
                await daemon.while_it_runs(node.find_nearest_nodes([node.node_id]), JOIN_TIMEOUT_S)
                return None
    except DaemonError as error:
        if daemon.ended.done():
            raise
        return error.problem
    except TimeoutError:
        pass
    return daemon_errors.not_joined("no peer answers", ())


async def _answers(daemon: GoDaemon, node: DHTNode, peer: PeerID) -> bool:
    return await daemon.while_it_runs(node.protocol.call_ping(peer), JOIN_TIMEOUT_S) is not None


async def dial(daemon: GoDaemon, addrs: Sequence[str], timeout_s: float) -> dict[str, str]:
    """Connects to all peers concurrently; returns why some were not reached, by address.

    Raises:
        DaemonError: the daemon has died.
    """
    results = await asyncio.gather(*(_dial_one(daemon, addr, timeout_s) for addr in addrs))
    if daemon.ended.done():
        raise DaemonError(daemon.how_it_ended())
    return {addr: why for addr, why in zip(addrs, results, strict=True) if why is not None}


async def _dial(daemon: GoDaemon, addrs: Sequence[str]) -> list[str]:
    """Connects to the initial peers; returns the ids of those reached."""
    if not addrs:
        return []
    problems = await dial(daemon, addrs, SWARM_DIAL_S)
    if len(problems) == len(addrs):
        raise DaemonError(daemon_errors.unreached(problems))
    for addr, why in problems.items():
        logger.info("cannot reach %s of the hivemind swarm: %s", addr, why)
    return [_split(addr)[1] for addr in addrs if addr not in problems]


async def _dial_one(daemon: GoDaemon, addr: str, timeout_s: float) -> str | None:
    where, peer_id = _split(addr)
    # hivemind's `P2P` has no public method for this.
    client: Any = daemon.p2p._client
    try:
        await daemon.while_it_runs(
            client.connect(PeerID.from_base58(peer_id), [Multiaddr(where)]), timeout_s
        )
    except TimeoutError:
        return daemon_errors.dial_problem("i/o timeout")
    except Exception as error:  # ControlFailure, or OSErrors of the socket
        return daemon_errors.dial_problem(str(error))
    return None


def _split(addr: str) -> tuple[str, str]:
    where, _, peer_id = addr.rpartition("/p2p/")
    return where, peer_id
