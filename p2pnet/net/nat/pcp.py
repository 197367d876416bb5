"""A PCP and NAT-PMP client, which asks this machine's router to forward ports.

Requests go only to the default gateway, and only on a private network. Runs on trio.
"""

from __future__ import annotations

import secrets
import socket
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TypeVar

import trio

from p2pnet.base.keys import sha256
from p2pnet.errors import MalformedError, UnreachableError
from p2pnet.net.nat import port_requests as requests
from p2pnet.net.nat.port_requests import Port
from p2pnet.platforms.routes import default_route

T = TypeVar("T")

_WAITS_S = (0.25, 0.5, 1.0)  # as in RFC 6886, section 3.1, but with fewer retries


def find_router() -> str:
    """The default gateway, if its address is private; else ""."""
    gateway = default_route(4).gateway
    return gateway if gateway and requests.is_rfc1918(gateway) else ""


class PcpClient:
    """Requests port mappings from the current default gateway.

    Args:
        find: returns the gateway's address, which changes with the network.
        secret: derives the mapping nonce. With the same nonce, a router keeps its mappings
            across a restart of this node (RFC 6887, section 11.2).
    """

    def __init__(self, find: Callable[[], str] = find_router, secret: bytes = b"") -> None:
        self._find = find
        secret = secret or secrets.token_bytes(requests.NONCE_BYTES)
        self._nonce = sha256(b"p2pnet PCP" + secret)[: requests.NONCE_BYTES]
        self._host = ""
        self._pmp = False  # whether the router supports only NAT-PMP
        self._mappings: dict[int, int] = {}  # local port -> external port

    async def map(self, ports: Sequence[int], lease_s: int) -> list[Port]:
        """Creates or renews port mappings.

        Raises:
            UnreachableError: there is no such router, or it refuses.
        """
        host = self._find()
        if not host:
            raise UnreachableError("this machine has no home router")
        if host != self._host:
            self._host, self._pmp = host, False
            self._mappings.clear()
        found = [await self._ask(port, self._mappings.get(port, port), lease_s) for port in ports]
        self._mappings = {port: mapping.number for port, mapping in zip(ports, found, strict=True)}
        return found

    async def close(self) -> None:
        """Deletes the mappings; raises UnreachableError."""
        ours, self._mappings = self._mappings, {}
        for port in ours:
            await self._ask(port, 0, 0)

    async def _ask(self, port: int, outside: int, lease_s: int) -> Port:
        if not self._pmp:
            found = await self._exchange(
                lambda here: requests.ask_pcp(here, port, outside, lease_s, self._nonce),
                lambda answer: self._read(answer, port, lease_s),
            )
            if found is not None:
                return found
            self._pmp = True
        request = requests.ask_pmp(port, outside, lease_s)
        if not lease_s:  # the reply to a deletion has no port
            return await self._exchange(lambda here: request, lambda answer: Port(0))
        mapped = await self._exchange(
            lambda _: request, lambda reply: requests.read_pmp(reply, port)
        )
        host = await self._exchange(lambda _: requests.PMP_ADDRESS, requests.read_pmp_address)
        return replace(mapped, host=host)

    def _read(self, answer: bytes, port: int, lease_s: int) -> Port | None:
        if requests.speaks_pmp_only(answer):
            return None
        return requests.read_pcp(answer, port, self._nonce) if lease_s else Port(0)

    async def _exchange(self, request: Callable[[str], bytes], read: Callable[[bytes], T]) -> T:
        """Sends a request with retries until a valid reply arrives."""
        with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
            try:
                await udp.connect((self._host, requests.PORT))  # filters out other hosts' packets
                for wait_s in _WAITS_S:
                    await udp.send(request(udp.getsockname()[0]))
                    with trio.move_on_after(wait_s):
                        while True:
                            try:
                                return read(await udp.recv(requests.PCP_BYTES_MAX))
                            except MalformedError:
                                continue
            except OSError as error:
                raise UnreachableError(f"the router {self._host} maps no ports: {error}") from error
        raise UnreachableError(f"the router {self._host} speaks neither PCP nor NAT-PMP")
