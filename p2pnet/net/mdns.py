"""Peer discovery on the local network by libp2p's mDNS, over IPv4 and IPv6.

See github.com/libp2p/specs/blob/master/discovery/mdns.md. This is the only module that uses
zeroconf, which bounds its cache and has its own threads. It takes 5 MiB, so it is imported only
on a local network. Runs on trio.

A private swarm's node also announces the swarm's id, so that others need not dial it in vain.
Finding a node grants nothing: the handshake decides.
"""

from __future__ import annotations

import ipaddress
import logging
import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, cast

import trio

from p2pnet.errors import MalformedError, ResourceError
from p2pnet.net.multiaddr import parse
from p2pnet.net.network import PeerInfo

if TYPE_CHECKING:
    from zeroconf import ServiceListener, Zeroconf

SERVICE_TYPE = "_p2p._udp.local."
MDNS_ADDRS_MAX = 8  # per peer
ASK_MS = 1000.0
_KEY = b"dnsaddr"
_SWARM_KEY = b"swarm"

Found = Callable[[PeerInfo, str], None]  # is given a peer, and the id of its private swarm or ""

_log = logging.getLogger(__name__)


def local_addrs(addrs: Iterable[str]) -> tuple[str, ...]:
    """Selects the addresses on a local network, such as a home, an office or a laboratory.

    Loopback and public addresses are excluded, because multicast is unwelcome in data centres. But
    home networks have public IPv6 addresses too, so those count if no IPv4 address is public.
    """
    ips = {addr: ipaddress.ip_address(parse(addr).host) for addr in addrs}
    public = any(ip.version == 4 and ip.is_global for ip in ips.values())
    return tuple(
        addr
        for addr, ip in ips.items()
        if not ip.is_loopback and (ip.is_private or (ip.version == 6 and not public))
    )


def to_text(peer_id: str, addrs: Sequence[str], swarm_id: str = "") -> bytes:
    """Encodes a peer's TXT record as length-prefixed strings."""
    texts = [_KEY + f"={addr}/p2p/{peer_id}".encode() for addr in addrs[:MDNS_ADDRS_MAX]]
    if swarm_id:
        texts.append(_SWARM_KEY + f"={swarm_id}".encode())
    return b"".join(bytes([len(text)]) + text for text in texts)


def _entries(text: bytes) -> Iterator[tuple[bytes, str]]:
    """The keys and values of a TXT record."""
    while text:
        size, text = text[0], text[1:]
        key, _, value = text[:size].partition(b"=")
        text = text[size:]
        yield key, value.decode(errors="replace")


def from_text(text: bytes) -> PeerInfo:
    """Parses a peer's TXT record, skipping addresses that cannot be dialled.

    Raises:
        MalformedError: the record has no address, or addresses of several peers.
    """
    found: dict[str, str] = {}  # multiaddr -> peer id
    for key, value in _entries(text):
        # py-libp2p numbers its keys: dnsaddr2, ...
        if key.startswith(_KEY) and len(found) < MDNS_ADDRS_MAX:
            try:
                end = parse(value)
            except MalformedError:  # another transport
                continue
            found[end.where] = end.peer_id
    if len(peers := set(found.values()) - {""}) != 1:
        raise MalformedError("an answer on the local network does not name one peer")
    return PeerInfo(peers.pop(), tuple(found))


def swarm_in(text: bytes) -> str:
    """The id of the private swarm that a TXT record names; "" if none."""
    return dict(_entries(text)).get(_SWARM_KEY, "")


class _Listener:
    """A `ServiceListener`, which receives zeroconf's results on zeroconf's thread."""

    def __init__(self, found: Found) -> None:
        self._found = found

    def add_service(self, zc: Zeroconf, type_: str, name: str) -> None:
        """Handles a peer's response. Some peers use a new name for each response.

        The TXT record is usually in zeroconf's cache by now.
        """
        from zeroconf import Error, ServiceInfo

        info = ServiceInfo(type_, name)
        try:
            if info.load_from_cache(zc) or info.request(zc, ASK_MS):
                text = info.text or b""
                self._found(from_text(text), swarm_in(text))
        except (MalformedError, Error) as error:
            _log.debug("%s on the local network: %s", name[:80], error)

    def update_service(self, zc: Zeroconf, type_: str, name: str) -> None:
        """Does nothing: a peer whose addresses change uses a new name."""

    def remove_service(self, zc: Zeroconf, type_: str, name: str) -> None:
        """Does nothing: the failure detector decides whether a peer is gone."""


class MdnsDiscovery:
    """Discovers nodes on all local networks of this machine, following network changes.

    Args:
        addrs: returns the multiaddrs on which this node currently listens.
        swarm_id: returns the id of its private swarm, or "".
        found: called with each discovered peer.
    """

    def __init__(
        self,
        peer_id: str,
        addrs: Callable[[], Sequence[str]],
        swarm_id: Callable[[], str],
        found: Found,
    ) -> None:
        self._peer_id = peer_id
        self._addrs = addrs
        self._swarm_id = swarm_id
        self._found = found
        self._changed = trio.Event()

    @property
    def has_any(self) -> bool:
        """Whether this machine is on a local network, where peers could be discovered."""
        return bool(local_addrs(self._addrs()))

    def restart(self) -> None:
        """Restarts discovery, because this machine's addresses or its swarm's id have changed."""
        self._changed.set()

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            changed = self._changed = trio.Event()
            try:
                if addrs := local_addrs(self._addrs()):
                    async with open_lan(self._peer_id, addrs, self._found, self._swarm_id()):
                        await changed.wait()
            except ResourceError as error:
                _log.warning("%s", error)
            await changed.wait()


@asynccontextmanager
async def open_lan(
    peer_id: str, addrs: Sequence[str], found: Found, swarm_id: str = ""
) -> AsyncIterator[None]:
    """While the block runs, advertises this node at `addrs` and calls `found` for each peer.

    `found` is also called for another node that has our own peer id.

    Args:
        addrs: the result of `local_addrs`; multicast is sent only to their networks.

    Raises:
        ResourceError: multicast is not available.
    """
    from zeroconf import Error, ServiceBrowser, ServiceInfo, Zeroconf

    token = trio.lowlevel.current_trio_token()
    logging.getLogger("zeroconf").setLevel(logging.CRITICAL)  # it logs other hosts' errors

    def report(peer: PeerInfo, its_swarm: str) -> None:
        with suppress(trio.RunFinishedError):
            if peer.peer_id != peer_id or not set(peer.addrs) <= set(addrs):
                token.run_sync_soon(found, peer, its_swarm)

    def start() -> Zeroconf:
        hosts = [parse(addr).host for addr in addrs]
        zeroconf = Zeroconf(interfaces=hosts, use_asyncio=False)
        try:
            ServiceBrowser(zeroconf, SERVICE_TYPE, cast("ServiceListener", _Listener(report)))
            name = secrets.token_hex(16)  # random, so it reveals nothing and cannot collide
            port = parse(addrs[0]).port
            text = to_text(peer_id, addrs, swarm_id)
            info = ServiceInfo(
                SERVICE_TYPE, f"{name}.{SERVICE_TYPE}", port, properties=text,
                server=f"{name}.local.", parsed_addresses=hosts,
            )  # fmt: skip
            zeroconf.register_service(info, cooperating_responders=True)
        except BaseException:
            zeroconf.close()
            raise
        return zeroconf

    try:
        zeroconf = await trio.to_thread.run_sync(start)
    except (OSError, Error) as error:
        raise ResourceError(f"cannot search the local network: {error}") from error
    try:
        yield
    finally:
        with trio.CancelScope(shield=True):  # sends mDNS goodbye packets, in under a second
            await trio.to_thread.run_sync(zeroconf.close)
