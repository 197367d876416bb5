"""A node's membership of a community, as its data dir records it, and how it ends.

Leaving first writes the file `left_community`, which keeps `join` from starting the node. A second
file exists during the deletion, so that `join` finishes an interrupted one, and no node starts with
half of its files. Both are empty, since the disk may be full. The remembered link stays.
"""

from __future__ import annotations

import logging
from collections.abc import Container, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from p2pnet.base.datadir import DataDir, write_whole
from p2pnet.base.owned_files import delete, find_owned_files
from p2pnet.bootstrap.link import Link, parse_link
from p2pnet.cli.node import saved_flags
from p2pnet.errors import LocalError, MalformedError, RemoteError, ResourceError
from p2pnet.net import identity
from p2pnet.node.list_store_shell import read_list
from p2pnet.records import charter_risks
from p2pnet.records.community import Community
from p2pnet.records.list_store import ListStore
from p2pnet.records.manifest import is_network_id

logger = logging.getLogger(__name__)

# The charter and the members' addresses are small, and stay: they speed up a return, and
# `former_swarm` needs them to keep this community apart from the node's next swarm.
_STORES = {
    "blobs", "blob_owners", "downloads", "guards", "release", "release_log", "datasets",
    "dataset_statuses", "tokens", "runs", "records", "hosts", "standings", "replies",
}  # fmt: skip
_LOGS = {"keeper", "hosting", "promised", "invitations"}
_DELETING = f"{saved_flags.LEFT}.deleting"


@dataclass(frozen=True, slots=True)
class Membership:
    """A member's community and keys. `node` and `user` are peer ids; "" for a missing key."""

    data_dir: Path
    link: Link
    community: Community
    node: str
    user: str

    @classmethod
    def read(cls, data_dir: Path) -> Membership | None:
        """Reads a data dir, in which a node may be running. None unless it is or was a member.

        Raises:
            ResourceError: the remembered flags are unreadable.
        """
        flags, link = saved_flags.read(data_dir), None
        with suppress(MalformedError):
            link = parse_link(str(flags.get("community", "")))
        charter_id = link.community_id if link else str(flags.get("service", ""))
        if not is_network_id(charter_id):
            return None
        community = Community.of(_stored_lists(data_dir).newest(charter_id).service)
        if link is None and community is None:
            return None  # a plain service
        node, user = (_peer_id(data_dir / key) for key in ("identity", "owner"))
        return cls(
            data_dir, link or Link(charter_id), community or Community(charter_id), node, user
        )

    @property
    def keeps_logs(self) -> bool:
        """Whether its votes must outlast leaving: a Paxos acceptor that returned without them
        could help to decide a slot a second time.
        """
        return self.node in self.community.trusted and len(self.community.trusted) > 1

    def files(self) -> list[Path]:
        """The files that leaving deletes."""
        names = _STORES if self.keeps_logs else _STORES | _LOGS
        found = (path for path in find_owned_files(self.data_dir) if self.data_dir in path.parents)
        return [
            path
            for path in found
            if path.relative_to(self.data_dir).parts[0].lstrip(".").partition(".")[0] in names
        ]

    def mark_left(self) -> None:
        """Keeps the node from starting again by itself; raises ResourceError."""
        write_whole(self.data_dir / saved_flags.LEFT, b"")

    def free(self) -> tuple[int, int]:
        """Deletes `files`, and returns their number and size.

        Raises:
            ResourceError: a node is running, or a file cannot be deleted.
        """
        with closing(DataDir(self.data_dir)) as data:
            data.open()
            files = self.files()
            size_bytes = size_of(files)
            write_whole(self.data_dir / _DELETING, b"")
            delete(self.data_dir, [*files, self.data_dir / _DELETING])
        return len(files), size_bytes

    def losses(self, *, with_keys: bool) -> Iterator[str]:
        """What the community loses with this node's files, and if so with its user's key."""
        yield from charter_risks.without_files(self.community, self.node)
        if with_keys:
            yield from charter_risks.without_key(self.community, self.user)
        else:
            yield from self._needed_key()

    def outage(self, alive: Container[str]) -> Iterator[str]:
        """What the community lacks while this node is stopped, given the live members' ids."""
        yield from charter_risks.while_stopped(self.community, self.node, alive)
        yield from self._needed_key()

    def _needed_key(self) -> Iterator[str]:
        charter, governors = self.community.charter, self.community.governors
        if charter is not None and self.user in governors and charter.threshold >= len(governors):
            who = "the only governor" if len(governors) == 1 else "a governor"
            yield (
                f"You are {who} of {self.community.name}, and nothing can be decided without you. "
                f"Your key stays in {self.data_dir / 'owner'}: losing it would freeze the charter."
            )


def finish_leaving(data_dir: Path) -> list[str]:
    """Deletes what an interrupted `community leave` has left, and says how to start the node."""
    try:
        member = Membership.read(data_dir)
    except ResourceError:  # `join --forget all` replaces unreadable flags
        member = None
    if member is not None and (data_dir / _DELETING).exists():
        member.free()
    name = member.community.name if member else "its community"
    return [f"This machine has left {name}.", *how_to_return(member.link if member else None)]


def how_to_return(link: Link | None) -> list[str]:
    """Says what starts a node that has left the community with this link."""
    return [
        "Its node stays off until you join a community by a link, or start a new swarm with "
        "`p2pnet join --forget community`. To return:",
        f"    p2pnet join {link or 'LINK'}",
    ]


def size_of(files: list[Path]) -> int:
    """The files' total size. A running node may have deleted some since they were listed."""
    size_bytes = 0
    for path in files:
        with suppress(FileNotFoundError):
            size_bytes += path.lstat().st_size
    return size_bytes


def _stored_lists(data_dir: Path) -> ListStore:
    lists = ListStore()
    for file in sorted((data_dir / "services").glob("[!.]*")):
        try:
            lists.add_at(file.name.partition(".")[0], read_list(file))
        except (LocalError, RemoteError) as error:
            logger.warning("%s, which may be the community's charter, is unusable: %s", file, error)
    return lists


def _peer_id(key_file: Path) -> str:
    try:
        return identity.load(key_file).peer_id
    except FileNotFoundError:
        return ""
