"""Finds out whether bootstrap peers are of a public swarm, by connecting as a stranger.

The connection has a throwaway identity, and carries nothing of the node's. Runs on trio.
"""

from __future__ import annotations

import logging
import os
import random
from collections.abc import Iterable

import trio

from p2pnet.base.keys import KeyPair
from p2pnet.bootstrap.joining import (
    INTRODUCTIONS_S,
    JOIN_DIAL_TIMEOUT_S,
    TRIES_AT_ONCE,
    TRY_TIMEOUT_S,
)
from p2pnet.bootstrap.sources import BOOTSTRAP_LOOKUP, Bootstrap, HivemindSource
from p2pnet.errors import CancelledByUs, RemoteError
from p2pnet.net.libp2p import open_network
from p2pnet.net.network import NotAdmittedError

logger = logging.getLogger(__name__)


async def accepts_strangers(peers: Bootstrap, kad_protocol: str) -> bool:
    """Whether one of these peers accepts a stranger. False if none has answered in time.

    Raises:
        NotAdmittedError: those that have answered refuse strangers.
    """
    rng, limiter = random.Random(os.urandom(32)), trio.CapacityLimiter(TRIES_AT_ONCE)
    accepted, refusals = trio.Event(), list[NotAdmittedError]()

    async def connect(addr: str) -> None:
        try:
            async with limiter:
                await network.identify(addr, timeout_s=JOIN_DIAL_TIMEOUT_S)
        except NotAdmittedError as error:
            refusals.append(error)
        except (RemoteError, CancelledByUs) as error:
            logger.info("could not ask %s whether its swarm is public: %s", addr, error)
        else:
            accepted.set()
            nursery.cancel_scope.cancel()

    def connect_to_all(addrs: Iterable[str]) -> None:
        for addr in addrs:
            nursery.start_soon(connect, addr)

    async def look_up(source: HivemindSource) -> None:
        try:
            found = await BOOTSTRAP_LOOKUP.load()(source, kad_protocol, rng)
        except RemoteError as error:
            logger.info("could not look up the introductions of %s: %s", source.name, error)
        else:
            connect_to_all(addr for one in found for addr in one.addrs)

    stranger = KeyPair.from_seed(os.urandom(32))
    async with open_network(stranger, listen=(), reports_refusals=False) as network:
        with trio.move_on_after(INTRODUCTIONS_S if peers.hivemind_swarms else TRY_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                connect_to_all(rng.sample(peers.addrs, len(peers.addrs)))
                for source in peers.hivemind_swarms:
                    nursery.start_soon(look_up, source)
    if refusals and not accepted.is_set():
        raise refusals[0]
    return accepted.is_set()
