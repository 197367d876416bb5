"""Keeps the link of a node's private swarm: stores it, replaces it, and agrees on one.

Every node that has a new link tells it to the members that were kept, as soon as they connect.

Any peer could join a swarm before protocol version 2, and its logs need those members' votes. So a
node of such a swarm makes a link of its own at its first start, and goes on admitting the members
that it knew. When two of them meet, both take the older link.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import trio

from p2pnet.base.clock import wall_ms
from p2pnet.base.datadir import write_whole
from p2pnet.base.keys import is_peer_id, parse_message, short
from p2pnet.base.versioned_files import MessageFormat, unusable
from p2pnet.bootstrap.link import ADDRS_CHOSEN, INVITATION_SECRET_BYTES, SwarmLink, parse_any_link
from p2pnet.errors import (
    LocalError,
    MalformedError,
    NewerError,
    P2PNetError,
    ResourceError,
    UsageError,
    file_errors,
)
from p2pnet.net.multiaddr import named
from p2pnet.net.network import ConnectionChange, Network
from p2pnet.node.persistence import known_members
from p2pnet.records import swarm_key
from p2pnet.v1.swarm_pb2 import SwarmKey

logger = logging.getLogger(__name__)

LINK_PROTOCOL = "/p2pnet/link/1"
AGREE_TIMEOUT_S = 5.0
AGREE_RETRY_S = 5.0
ANNOUNCE_S = 3.0  # that `invite --replace` waits; other members learn of it when they next connect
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
            f"cannot use {path} ({error}): run `p2pnet join` with the link that `p2pnet invite` "
            "prints on another member, or delete the file if the swarm has no other",
        ) from None  # fmt: skip


def has_lost_key(directory: Path) -> bool:
    """Whether the key of a node that was not public is damaged, or gone although it had members.

    Raises:
        LocalError: the file cannot be read, but may be intact.
    """
    try:
        if _FORMAT.read(directory / KEY_FILE) is not None:
            return False
    except (NewerError, ResourceError) as error:
        raise unusable(directory / KEY_FILE, error, str(error)) from None
    except LocalError:
        return True
    return any(each.versions.max >= _FIRST_VERSION_WITH_LINKS for each in known_members(directory))


def write_key(directory: Path, key: SwarmKey) -> None:
    """Raises ResourceError."""
    write_whole(directory / KEY_FILE, _FORMAT.seal(key))


def delete_key(directory: Path) -> None:
    """Raises ResourceError."""
    with file_errors(f"cannot delete {directory / KEY_FILE}"):
        (directory / KEY_FILE).unlink(missing_ok=True)


def new_key(directory: Path) -> SwarmKey:
    """The key of a new private swarm, which includes the data dir's members from before links."""
    members, secret = known_members(directory), _new_secret()
    return SwarmKey(
        swarm_id=swarm_key.swarm_id_of(secret),
        secret=secret,
        created_at_ms=wall_ms(),
        known_members=[
            member.peer_id for member in members if member.versions.max < _FIRST_VERSION_WITH_LINKS
        ],
    )


def _new_secret() -> str:
    return secrets.token_hex(INVITATION_SECRET_BYTES)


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
        self._has_ended = False
        holders.superseded = self._give_up_link
        network.serve(LINK_PROTOCOL, self._answer)
        network.watch(self._connection_changed)

    @property
    def lacks_link(self) -> bool:
        """Whether its link has been replaced by one that it has not been given."""
        return bool(self.holders.key.successor)

    def link(self) -> SwarmLink:
        """The link, with this node's current addresses."""
        key, network = self.holders.key, self._network
        addrs = named(network.addrs(), network.peer_id)
        return SwarmLink(key.swarm_id, addrs[:ADDRS_CHOSEN], key.secret, key.generation)

    def replace(self, keep: Collection[str]) -> None:
        """Makes a new link, and so shuts out all members but these peers.

        Raises:
            UsageError, ResourceError: nothing has changed.
        """
        kept = sorted({self._network.peer_id, *keep})
        if len(kept) > swarm_key.KEPT_MAX or not all(map(is_peer_id, kept)):
            raise UsageError(
                f"keep fewer than {swarm_key.KEPT_MAX} members, and give others the new link"
            )
        self._use(swarm_key.with_secret(self.holders.key, _new_secret(), kept))

    async def announce(self, members: Mapping[str, Sequence[str]]) -> None:
        """Has the members at these addresses take the new link, or stop using the former one."""

        async def shake_hands(peer_id: str) -> None:
            with suppress(P2PNetError):  # as for all that were not kept
                await self._network.connect(peer_id, members[peer_id], timeout_s=ANNOUNCE_S)
            if self.holders.must_be_told(peer_id):
                await self._tell(peer_id)

        for peer_id in self._network.connected():
            if not self.holders.admits(peer_id):
                await self._network.drop(peer_id)
        with trio.move_on_after(ANNOUNCE_S):
            async with trio.open_nursery() as nursery:
                for peer_id in members.keys() - {self._network.peer_id}:
                    nursery.start_soon(shake_hands, peer_id)

    def follow(self, link: SwarmLink) -> None:
        """Changes to a link that another member has made. Raises UsageError, ResourceError."""
        key = swarm_key.after_link(self.holders.key, link.key(), link.peer_ids)
        if key is None:
            raise UsageError(
                "this is the link of another swarm: first stop the running node with `p2pnet "
                "leave`, or start a second one with its own --data-dir"
            )
        if key.secret != link.secret:
            raise UsageError("this link has been replaced: ask a member for the current one")
        self._use(key)

    def end(self) -> None:
        """Stops agreeing on a link, since the node is now in a community.

        Its file stays, and marks what the node has stored as private.
        """
        self._has_ended = True
        self.holders.use(swarm_key.shared_part(self.holders.key))

    def _use(self, key: SwarmKey) -> None:
        if key != self.holders.key:
            write_key(self._directory, key)
            self._switch_to(key)

    def _switch_to(self, key: SwarmKey) -> None:
        self.holders.use(key)
        self._wake.set()
        self.changed()

    def _give_up_link(self, successor: str) -> None:
        key = swarm_key.without_link(self.holders.key, _new_secret(), successor)
        try:
            write_key(self._directory, key)
        except ResourceError as error:
            logger.warning("%s; after a restart this node uses the replaced link again", error)
        self._switch_to(key)

    # Exchanging links with members

    async def run(self) -> None:
        """Calls `agree` whenever a member connects, until cancelled."""
        while not self._has_ended:
            self._wake = trio.Event()
            await self.agree()
            with trio.move_on_after(AGREE_RETRY_S):
                await self._wake.wait()

    async def agree(self) -> None:
        """Exchanges links with the connected members that have another one."""
        async with trio.open_nursery() as nursery:
            for peer_id in self._network.connected():
                if self.holders.must_be_told(peer_id):
                    nursery.start_soon(self._tell, peer_id)
                elif self.holders.has_other_link(peer_id):
                    nursery.start_soon(self._ask, peer_id)

    async def _tell(self, peer_id: str) -> None:
        key = self.holders.key
        try:
            await self._network.request(
                peer_id, LINK_PROTOCOL, key.SerializeToString(), timeout_s=AGREE_TIMEOUT_S
            )
            self.holders.note_agreed(peer_id, key)
        except P2PNetError as error:
            logger.info("could not tell %s the new link: %s", short(peer_id), error)
            await self._network.drop(peer_id)  # it may still admit those who were not kept

    def _connection_changed(self, change: ConnectionChange) -> None:
        self._wake.set()

    async def _ask(self, peer_id: str) -> None:
        ours = swarm_key.shared_part(self.holders.key).SerializeToString()
        try:
            reply = await self._network.request(
                peer_id, LINK_PROTOCOL, ours, timeout_s=AGREE_TIMEOUT_S
            )
            self._merge(peer_id, _parse_key(reply))
        except P2PNetError as error:
            logger.info("could not agree on a link with %s: %s", short(peer_id), error)

    async def _answer(self, peer_id: str, message: bytes) -> bytes:
        theirs = _parse_key(message)
        if theirs.generation:
            self._take(peer_id, theirs)
            return b""
        self._merge(peer_id, theirs)
        return swarm_key.shared_part(self.holders.key).SerializeToString()

    def _take(self, peer_id: str, theirs: SwarmKey) -> None:
        """Changes to a link that a member has sent. Raises MalformedError, ResourceError."""
        key = self.holders.key
        if theirs.secret != key.secret:
            is_awaited = swarm_key.link_id_of(theirs.secret) == key.successor
            if self._has_ended or not (is_awaited or self.holders.admits(peer_id)):
                raise MalformedError("only a member of this node's swarm may send it a link")
            is_later = 0 < theirs.generation - key.generation <= swarm_key.REPLACED_MAX
            if theirs.swarm_id != key.swarm_id or not is_later:
                raise MalformedError("this link does not replace the node's own")
            self._use(swarm_key.following(key, theirs))
        self.holders.note_agreed(peer_id, self.holders.key)

    def _merge(self, peer_id: str, theirs: SwarmKey) -> None:
        """Raises MalformedError, ResourceError."""
        if peer_id not in self.holders.key.known_members:
            raise MalformedError("only the members from before links may agree on one")
        self._use(swarm_key.agreed(self.holders.key, theirs))
        self.holders.note_agreed(peer_id, self.holders.key)


def _parse_key(message: bytes) -> SwarmKey:
    """A key that a peer has sent; raises MalformedError."""
    key = parse_message(SwarmKey, message)
    if len(key.kept) > swarm_key.KEPT_MAX or len(key.replaced) > swarm_key.REPLACED_MAX:
        raise MalformedError("a swarm's key has too many members or earlier links")
    if key.successor or not all(map(is_peer_id, key.kept)):
        raise MalformedError("a swarm's key is invalid")
    for secret in (key.secret, *key.replaced):
        link = SwarmLink(key.swarm_id, (), secret, key.generation)
        if parse_any_link(link.written()) != link:
            raise MalformedError("a swarm's key has an invalid secret")
    return key
