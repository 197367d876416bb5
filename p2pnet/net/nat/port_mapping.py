"""Asks a home router to forward ports to this machine, by PCP, NAT-PMP or UPnP.

The only module that uses miniupnpc (for UPnP), whose calls block, and are made on another thread.
Runs on trio.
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

LEASE_S = 3600  # so that nothing of a node that was killed stays for long
ANSWER_MS = 1000  # for routers to answer
CALL_S = 10.0
TRIES = 4  # of ports that may be taken by another machine at home
PORT_MAX = 65535

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Mapped:
    """An address of the router, and its ports that it forwards here, in the order of ours.

    `lease_s`: for how long, unless it is asked again.
    """

    host: str
    ports: tuple[int, ...]
    lease_s: int = field(default=LEASE_S, compare=False)


class Router:
    """This machine's router, if it has one that maps ports.

    Args:
        addrs: all multiaddrs on which this node listens now.
        pcp: what to ask by PCP and NAT-PMP, before UPnP.
    """

    def __init__(self, addrs: Callable[[], Sequence[str]], pcp: PcpClient | None = None) -> None:
        self._addrs = addrs
        self._pcp = pcp or PcpClient()
        self._upnp = miniupnpc.UPnP()
        self._ours: dict[int, int] = {}  # the router's ports, and ours behind them

    async def map(self, ports: Sequence[int]) -> Mapped:
        """Maps ports of this machine, or renews that for another hour.

        Raises:
            UnreachableError: there is no such router, or it refuses.
        """
        here = self._here()
        try:
            found = await self._pcp.map(ports, LEASE_S)
        except UnreachableError as error:
            _log.info("%s", error)
            return await _call(lambda: self._map(ports, here))
        lease_s = min(it.lease_s for it in found)
        return Mapped(_checked(found[0].host), tuple(it.number for it in found), lease_s)

    async def close(self) -> None:
        """Has the router close the ports. An error is only logged, as they expire by themselves."""
        for give_back in (self._pcp.close, partial(_call, self._unmap)):
            try:
                await give_back()
            except UnreachableError as error:
                _log.info("%s", error)

    def _here(self) -> str:
        """This machine's address in its local network."""
        for end in map(parse, local_addrs(self._addrs())):
            if end.kind == "ip4":
                return end.host
        raise UnreachableError("this machine is not behind a router")

    # On a thread

    def _map(self, ports: Sequence[int], here: str) -> Mapped:
        self._upnp = miniupnpc.UPnP(multicastif=here, discoverdelay=ANSWER_MS)
        self._upnp.discover()
        self._upnp.selectigd()
        host = _checked(self._upnp.externalipaddress() or "")
        return Mapped(host, tuple(map(self._map_one, ports)))

    def _map_one(self, port: int) -> int:
        """The router's port: the same, or one above that is free."""
        why: Exception | None = None
        for outside in range(port, min(port + TRIES, PORT_MAX + 1)):
            if self._ours.get(outside, port) != port:  # the router would forget about that one
                continue
            try:
                self._add(outside, port)
                self._ours[outside] = port
                return outside
            except Exception as error:  # miniupnpc raises nothing more exact
                why = error
        raise UnreachableError(f"this machine's router does not map port {port}: {why}")

    def _add(self, outside: int, port: int) -> None:
        here = self._upnp.lanaddr
        try:
            self._upnp.addportmapping(outside, "TCP", here, port, "p2pnet", "", LEASE_S)
        except Exception as error:
            if "Permanent" not in str(error):
                raise
            self._upnp.addportmapping(outside, "TCP", here, port, "p2pnet", "", 0)

    def _unmap(self) -> None:
        while self._ours:
            self._upnp.deleteportmapping(self._ours.popitem()[0], "TCP")


def _checked(host: str) -> str:
    """The router's address, if others can reach it there."""
    if not ipaddress.ip_address(host).is_global:
        raise UnreachableError(f"this machine's router is behind another one, at {host}")
    return host


async def _call(work: Callable[[], T]) -> T:
    try:
        with trio.fail_after(CALL_S):
            run = partial(trio.to_thread.run_sync, abandon_on_cancel=True)  # type: ignore[call-arg]
            return await run(work)  # libp2p installs stubs of an older trio
    except UnreachableError:
        raise
    except Exception as error:
        raise UnreachableError(f"no router that maps ports: {error!r}") from error
