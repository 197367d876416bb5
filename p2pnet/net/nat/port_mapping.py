"""Port forwarding on a home router, by PCP, NAT-PMP or UPnP.

This is the only module that uses miniupnpc (for UPnP). Its calls block, so they run on a worker
thread. Runs on trio.
"""

from __future__ import annotations

import ipaddress
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

import miniupnpc
import trio

from p2pnet.errors import UnreachableError
from p2pnet.net.mdns import local_addrs
from p2pnet.net.multiaddr import parse
from p2pnet.net.nat.pcp import PcpClient

T = TypeVar("T")

MAPPING_LEASE_S = 3600  # so that a killed node's mappings soon expire
ANSWER_MS = 1000  # for routers to answer
ROUTER_CALL_S = 10.0
PORT_TRIES = 4  # external ports to try, as other machines on the LAN may have taken some
PORT_MAX = 65535

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Mapped:
    """The router's external address, and the external ports in the order of the local ones.

    The mappings last for `lease_s` unless they are renewed.
    """

    host: str
    ports: tuple[int, ...]
    lease_s: int = field(default=MAPPING_LEASE_S, compare=False)


class Router:
    """This machine's router, if it supports port mapping.

    Args:
        addrs: returns the multiaddrs on which this node currently listens.
        pcp: the client for PCP and NAT-PMP, which are tried before UPnP.
    """

    def __init__(self, addrs: Callable[[], Sequence[str]], pcp: PcpClient | None = None) -> None:
        self._addrs = addrs
        self._pcp = pcp or PcpClient()
        self._upnp = miniupnpc.UPnP()
        self._mappings: dict[int, int] = {}  # external port -> local port

    async def map(self, ports: Sequence[int]) -> Mapped:
        """Maps local ports, or renews their mappings for another hour.

        Raises:
            UnreachableError: there is no such router, or it refuses.
        """
        here = self._lan_address()
        try:
            found = await self._pcp.map(ports, MAPPING_LEASE_S)
        except UnreachableError as error:
            _log.info("%s", error)
            return await _call(lambda: self._map(ports, here))
        lease_s = min(mapping.lease_s for mapping in found)
        return Mapped(_checked(found[0].host), tuple(mapping.number for mapping in found), lease_s)

    async def close(self) -> None:
        """Deletes the mappings. Errors are only logged, because the leases expire anyway."""
        for release in (self._pcp.close, partial(_call, self._unmap)):
            try:
                await release()
            except UnreachableError as error:
                _log.info("%s", error)

    def _lan_address(self) -> str:
        """This machine's address in its local network."""
        for end in map(parse, local_addrs(self._addrs())):
            if end.kind == "ip4":
                return end.host
        raise UnreachableError("this machine is not behind a router")

    # Blocking UPnP calls

    def _map(self, ports: Sequence[int], here: str) -> Mapped:
        self._upnp = miniupnpc.UPnP(multicastif=here, discoverdelay=ANSWER_MS)
        self._upnp.discover()
        self._upnp.selectigd()
        host = _checked(self._upnp.externalipaddress() or "")
        return Mapped(host, tuple(map(self._map_one, ports)))

    def _map_one(self, port: int) -> int:
        """Maps one port; returns the external port, which is the same or the next free one."""
        why: Exception | None = None
        for outside in range(port, min(port + PORT_TRIES, PORT_MAX + 1)):
            # it would overwrite one of our other mappings
            if self._mappings.get(outside, port) != port:
                continue
            try:
                self._add(outside, port)
                self._mappings[outside] = port
                return outside
            except Exception as error:  # miniupnpc raises plain Exception
                why = error
        raise UnreachableError(f"this machine's router does not map port {port}: {why}")

    def _add(self, outside: int, port: int) -> None:
        here = self._upnp.lanaddr
        try:
            self._upnp.addportmapping(outside, "TCP", here, port, "p2pnet", "", MAPPING_LEASE_S)
        except Exception as error:
            if "Permanent" not in str(error):
                raise
            self._upnp.addportmapping(outside, "TCP", here, port, "p2pnet", "", 0)

    def _unmap(self) -> None:
        while self._mappings:
            self._upnp.deleteportmapping(self._mappings.popitem()[0], "TCP")


def _checked(host: str) -> str:
    """Returns the router's external address; raises UnreachableError if it is not public."""
    if not ipaddress.ip_address(host).is_global:
        raise UnreachableError(f"this machine's router is behind another one, at {host}")
    return host


async def _call(work: Callable[[], T]) -> T:
    try:
        with trio.fail_after(ROUTER_CALL_S):
            run = partial(trio.to_thread.run_sync, abandon_on_cancel=True)  # type: ignore[call-arg]
            return await run(work)  # libp2p installs stubs of an older trio
    except UnreachableError:
        raise
    except Exception as error:
        raise UnreachableError(f"no router that maps ports: {error!r}") from error
