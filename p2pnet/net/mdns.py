"""Finds libp2p peers on the local network, and is found there, by libp2p's mDNS.

github.com/libp2p/specs/blob/master/discovery/mdns.md, over IPv4 and IPv6. The only module that
uses zeroconf, which bounds what it remembers, and has threads of its own. Runs on trio.
"""

from __future__ import annotations

import ipaddress
import logging
import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager

import trio
from zeroconf import Error, ServiceBrowser, ServiceInfo, ServiceListener, Zeroconf

from p2pnet.errors import MalformedError, ResourceError
from p2pnet.net.multiaddr import parse
from p2pnet.net.network import PeerInfo

SERVICE = "_p2p._udp.local."
ADDRS_MAX = 8  # of a peer
ASK_MS = 1000.0
_KEY = b"dnsaddr"

_log = logging.getLogger(__name__)


def local_addrs(addrs: Iterable[str]) -> tuple[str, ...]:
    """The addresses within a local network, as of a home, an office or a laboratory.

    Neither loopback nor public ones: multicast is unwelcome in a computing centre. But at home,
    too, IPv6 has public addresses: they count if none of IPv4 is public.
    """
    ips = {addr: ipaddress.ip_address(parse(addr).host) for addr in addrs}
    public = any(ip.version == 4 and ip.is_global for ip in ips.values())
    return tuple(
        addr
        for addr, ip in ips.items()
        if not ip.is_loopback and (ip.is_private or (ip.version == 6 and not public))
    )


def to_text(peer_id: str, addrs: Sequence[str]) -> bytes:
    """The TXT record of a peer: strings with a byte for their length."""
    texts = [_KEY + f"={addr}/p2p/{peer_id}".encode() for addr in addrs[:ADDRS_MAX]]
    return b"".join(bytes([len(text)]) + text for text in texts)


def from_text(text: bytes) -> PeerInfo:
    """Reads a peer's TXT record; what cannot be dialled is left out.

    Raises:
        MalformedError: it has no address, or those of several peers.
    """
    found: dict[str, str] = {}  # where -> peer id
    while text:
        size, text = text[0], text[1:]
        key, _, value = text[:size].partition(b"=")
        text = text[size:]
        if key.startswith(_KEY) and len(found) < ADDRS_MAX:  # py-libp2p counts: dnsaddr2, ...
            try:
                end = parse(value.decode(errors="replace"))
            except MalformedError:  # another transport
                continue
            found[end.where] = end.peer_id
    if len(peers := set(found.values()) - {""}) != 1:
        raise MalformedError("an answer on the local network does not name one peer")
    return PeerInfo(peers.pop(), tuple(found))


class _Listener(ServiceListener):
    """Reads what zeroconf finds, on its thread."""

    def __init__(self, found: Callable[[PeerInfo], None]) -> None:
        self._found = found

    def add_service(self, zc: Zeroconf, type_: str, name: str) -> None:
        """A peer has answered, perhaps once more: some take a new name for each answer.

        What it says is usually known by now.
        """
        info = ServiceInfo(type_, name)
        try:
            if info.load_from_cache(zc) or info.request(zc, ASK_MS):
                self._found(from_text(info.text or b""))
        except (MalformedError, Error) as error:
            _log.debug("%s on the local network: %s", name[:80], error)

    def update_service(self, zc: Zeroconf, type_: str, name: str) -> None:
        """Peers with other addresses come under another name."""

    def remove_service(self, zc: Zeroconf, type_: str, name: str) -> None:
        """Whether a peer has gone is for the membership to find out."""


class Lan:
    """Finds nodes on all local networks of this machine, also when these change.

    Args:
        addrs: all multiaddrs on which this node listens now.
        found: told of each peer there.
    """

    def __init__(
        self, peer_id: str, addrs: Callable[[], Sequence[str]], found: Callable[[PeerInfo], None]
    ) -> None:
        self._peer_id = peer_id
        self._addrs = addrs
        self._found = found
        self._changed = trio.Event()

    @property
    def has_any(self) -> bool:
        """Whether there is a local network, so that somebody can be found."""
        return bool(local_addrs(self._addrs()))

    def addrs_changed(self) -> None:
        """This machine's addresses have changed."""
        self._changed.set()

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            changed = self._changed = trio.Event()
            try:
                if addrs := local_addrs(self._addrs()):
                    async with open_lan(self._peer_id, addrs, self._found):
                        await changed.wait()
            except ResourceError as error:
                _log.warning("%s", error)
            await changed.wait()


@asynccontextmanager
async def open_lan(
    peer_id: str, addrs: Sequence[str], found: Callable[[PeerInfo], None]
) -> AsyncIterator[None]:
    """While the block runs, others find us at `addrs`, and `found` is told of them.

    Also of another node with our own peer id.

    Args:
        addrs: from `local_addrs`; multicast goes only into the networks of these.

    Raises:
        ResourceError: multicast is not possible here.
    """
    token = trio.lowlevel.current_trio_token()
    logging.getLogger("zeroconf").setLevel(logging.CRITICAL)  # others' mistakes

    def tell(peer: PeerInfo) -> None:
        try:
            if peer.peer_id != peer_id or not set(peer.addrs) <= set(addrs):
                token.run_sync_soon(found, peer)
        except trio.RunFinishedError:
            pass

    def start() -> Zeroconf:
        hosts = [parse(addr).host for addr in addrs]
        zeroconf = Zeroconf(interfaces=hosts, use_asyncio=False)
        try:
            ServiceBrowser(zeroconf, SERVICE, _Listener(tell))
            name = secrets.token_hex(16)  # says nothing, and so cannot be taken already
            port = parse(addrs[0]).port
            info = ServiceInfo(
                SERVICE, f"{name}.{SERVICE}", port, properties=to_text(peer_id, addrs),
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
        raise ResourceError(f"no search of the local network: {error}") from error
    try:
        yield
    finally:
        with trio.CancelScope(shield=True):  # it says goodbye, in less than a second
            await trio.to_thread.run_sync(zeroconf.close)
