"""Knows which hosts are registered with authorities that networks name."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable

from p2pnet.errors import P2PNetError
from p2pnet.hops.peers import Peers
from p2pnet.records.credentials import revocations_id, revoked
from p2pnet.records.keyspace import service_key

logger = logging.getLogger(__name__)

REFRESH_S = 5.0
LOOKUP_TIMEOUT_S = 5.0


class RegisteredHosts:
    """The registered hosts as of a few seconds ago. Lives on the gRPC thread.

    `wanted` returns the authorities that matter now.
    """

    def __init__(self, swarm: Peers, wanted: Callable[[], Iterable[str]]) -> None:
        self._swarm = swarm
        self._wanted = wanted
        self._vouched: dict[str, frozenset[str]] = {}  # host -> authorities
        self._revoked: dict[str, frozenset[str]] = {}  # authority -> hosts

    def knows(self, host: str, authorities: Iterable[str]) -> bool:
        """Whether one of the authorities vouches for a host, and has not revoked that."""
        vouched = self._vouched.get(host, frozenset())
        return any(
            authority in vouched and host not in self._revoked.get(authority, frozenset((host,)))
            for authority in authorities
        )

    async def run(self) -> None:
        """Keeps this up to date, until cancelled."""
        while True:
            for authority in dict.fromkeys(self._wanted()):
                try:
                    found = await self._swarm.find_records(
                        service_key(revocations_id(authority)), timeout_s=LOOKUP_TIMEOUT_S
                    )
                    self._revoked[authority] = revoked(authority, found)
                except P2PNetError as error:  # who was revoked stays so
                    logger.info("cannot look up what %s has revoked: %s", authority, error)
            self._vouched = {
                member.peer_id: frozenset(member.authorities)
                for member in (self._swarm.members() if self._revoked else ())
                if member.authorities
            }
            await asyncio.sleep(REFRESH_S)
