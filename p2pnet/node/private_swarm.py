"""Keeps the link of a node's private swarm: stores it, replaces it, and agrees on one.

Any peer could join a swarm before protocol version 2, and its logs need those members' votes. So a
node of such a swarm makes a link of its own at its first start, and goes on admitting the members
that it knew. When two of them meet, both take the older link.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable
from pathlib import Path

import trio

from p2pnet.base.clock import wall_ms
from p2pnet.base.datadir import write_whole
from p2pnet.base.keys import parse_message, short
from p2pnet.base.versioned_files import MessageFormat, unusable
from p2pnet.bootstrap.link import ADDRS_CHOSEN, INVITATION_SECRET_BYTES, SwarmLink, parse_any_link
from p2pnet.errors import LocalError, MalformedError, P2PNetError, UsageError, file_errors
from p2pnet.net.multiaddr import named
from p2pnet.net.network import ConnectionChange, Network
from p2pnet.node.persistence import known_members
from p2pnet.records import swarm_key
from p2pnet.v1.swarm_pb2 import SwarmKey

logger = logging.getLogger(__name__)

LINK_PROTOCOL = "/p2pnet/link/1"
AGREE_TIMEOUT_S = 5.0
AGREE_RETRY_S = 5.0
KEY_FILE = "swarm"
_FORMAT = MessageFormat(SwarmKey, b"swrm", version=1, bytes_max=64 << 10)
_FIRST_VERSION_WITH_LINKS = 2


def read_key(directory: Path) -> SwarmKey | None:
    """The key in a data dir, if its node is in a private swarm. Raises LocalError."""
    path = directory / KEY_FILE
    try:
        return _FORMAT.read(path)
    except LocalError as error:
        raise unusable(
            path, error,
            f"cannot use {path} ({error}): restore it from a backup, or delete it and start a "
            "new private swarm",
        ) from None  # fmt: skip


def write_key(directory: Path, key: SwarmKey) -> None:
    """Raises ResourceError."""
    write_whole(directory / KEY_FILE, _FORMAT.seal(key))


def delete_key(directory: Path) -> None:
    """Raises ResourceError."""
    with file_errors(f"cannot delete {directory / KEY_FILE}"):
        (directory / KEY_FILE).unlink(missing_ok=True)


def new_key(directory: Path) -> SwarmKey:
    """The key of a new private swarm, which includes the data dir's members from before links."""
    members, secret = known_members(directory), secrets.token_hex(INVITATION_SECRET_BYTES)
    return SwarmKey(
        swarm_id=swarm_key.swarm_id_of(secret),
        secret=secret,
        created_at_ms=wall_ms(),
        known_members=[
            member.peer_id for member in members if member.versions.max < _FIRST_VERSION_WITH_LINKS
        ],
    )


def load_or_create_key(directory: Path) -> SwarmKey:
    """Raises LocalError."""
    if (key := read_key(directory)) is None:
        key = new_key(directory)
        write_key(directory, key)
    return key


class PrivateSwarm:
    """A running node's link. Runs on trio.

    Attributes:
        changed: called after the link has changed.
    """

    def __init__(self, holders: swarm_key.LinkHolders, directory: Path, network: Network) -> None:
        self.holders, self._directory, self._network = holders, directory, network
        self.changed: Callable[[], None] = lambda: None
        self._wake = trio.Event()
        if holders.key.known_members:
            network.serve(LINK_PROTOCOL, self._answer)
            network.watch(self._connection_changed)

    def link(self) -> SwarmLink:
        """The link, with this node's current addresses."""
        key, network = self.holders.key, self._network
        addrs = named(network.addrs(), network.peer_id)
        return SwarmLink(key.swarm_id, addrs[:ADDRS_CHOSEN], key.secret)

    def replace(self) -> None:
        """Makes a new link, and so shuts out all other members. Raises ResourceError."""
        secret = secrets.token_hex(INVITATION_SECRET_BYTES)
        self._use(swarm_key.with_secret(self.holders.key, secret))

    def follow(self, link: SwarmLink) -> None:
        """Changes to a link that another member has made. Raises UsageError, ResourceError."""
        key = swarm_key.after_link(self.holders.key, link.swarm_id, link.secret, link.peer_ids)
        if key is None:
            raise UsageError(
                "this is the link of another swarm: first stop the running node with `p2pnet "
                "leave`, or start a second one with its own --data-dir"
            )
        if key.secret != link.secret:
            raise UsageError("this link has been replaced: `p2pnet invite` prints the current one")
        self._use(key)

    def end(self) -> None:
        """Stops agreeing on a link, since the node is now in a community.

        Its file stays, and marks what the node has stored as private.
        """
        self.holders.use(swarm_key.shared_part(self.holders.key))

    def _use(self, key: SwarmKey) -> None:
        if key != self.holders.key:
            write_key(self._directory, key)
            self.holders.use(key)
            self._wake.set()
            self.changed()

    # Agreeing with the members from before links

    async def run(self) -> None:
        """Agrees on a link with each known member that connects, until cancelled."""
        while self.holders.key.known_members:
            self._wake = trio.Event()
            await self.agree()
            with trio.move_on_after(AGREE_RETRY_S):
                await self._wake.wait()

    async def agree(self) -> None:
        """Exchanges links with the connected members that have another one."""
        async with trio.open_nursery() as nursery:
            for peer_id in filter(self.holders.has_other_link, self._network.connected()):
                nursery.start_soon(self._ask, peer_id)

    def _connection_changed(self, change: ConnectionChange) -> None:
        self._wake.set()

    async def _ask(self, peer_id: str) -> None:
        ours = swarm_key.shared_part(self.holders.key).SerializeToString()
        try:
            reply = await self._network.request(
                peer_id, LINK_PROTOCOL, ours, timeout_s=AGREE_TIMEOUT_S
            )
            self._merge(peer_id, reply)
        except P2PNetError as error:
            logger.info("could not agree on a link with %s: %s", short(peer_id), error)

    async def _answer(self, peer_id: str, message: bytes) -> bytes:
        self._merge(peer_id, message)
        return swarm_key.shared_part(self.holders.key).SerializeToString()

    def _merge(self, peer_id: str, message: bytes) -> None:
        """Raises MalformedError, ResourceError."""
        if peer_id not in self.holders.key.known_members:
            raise MalformedError("only the members from before links may agree on one")
        theirs = parse_message(SwarmKey, message)
        parse_any_link(SwarmLink(theirs.swarm_id, (), theirs.secret).written())  # validates it
        self._use(swarm_key.agreed(self.holders.key, theirs))
        self.holders.note_agreed(peer_id, self.holders.key)
