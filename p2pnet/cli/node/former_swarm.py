"""Keeps a community apart from the swarm that a node was in before, or will be in afterwards.

Gossip merges two swarms that share a node. That would open the other swarm's machines, and what
this one has stored for it, to the community's strangers.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

from p2pnet.base.datadir import DataDir
from p2pnet.base.owned_files import find_owned_files
from p2pnet.bootstrap.link import Link
from p2pnet.errors import MalformedError, UsageError, file_errors
from p2pnet.gossip.statements import MemberRecord
from p2pnet.net.multiaddr import parse
from p2pnet.node.node_config import NodeConfig
from p2pnet.node.persistence import known_members
from p2pnet.node.private_swarm import delete_key

logger = logging.getLogger(__name__)

_STORES = ("blobs", "keeper")  # what any peer may read
_CONTACTS = ("peers", "records", "ports")  # former members redial the old ports


def check_nothing_exposed(directory: Path, link: Link) -> None:
    """Raises UsageError if a data dir has what the community's members must not read."""
    if has_stored(directory) and not _is_in_swarm_of(link, directory, known_members(directory)):
        raise stored_data_error(directory, "the community's members")


def stored_data_error(directory: Path, readers: str) -> UsageError:
    """The error for a node that would take what it has stored into another swarm."""
    return UsageError(
        f"{directory} has networks or data of another swarm, which {readers} could download: "
        "join with a new --data-dir"
    )


def leave_former_swarm(config: NodeConfig) -> None:
    """Prepares the data dir of a node that enters `config.community`, or leaves its community.

    Raises:
        UsageError: it has logs, weights or data that the community's members must not read.
        ResourceError: another node runs in it, or it cannot be written.
    """
    with closing(DataDir(config.data_dir)) as data:
        data.open()
        members, link = known_members(data.path), config.community
        if link is not None:
            check_nothing_exposed(data.path, link)
        if link is None or (members and not _is_in_swarm_of(link, data.path, members)):
            forget_contacts(data.path)
            logger.warning("%s", _farewell(config))
        if link is None:  # a member ignores the key, and needs it if it fails to start
            delete_key(data.path)


def _is_in_swarm_of(link: Link, directory: Path, members: Sequence[MemberRecord]) -> bool:
    """Whether the node has met the community already, so that joining it exposes nothing."""
    named = {parse(addr).peer_id for addr in link.addrs}
    return (directory / "services" / link.community_id).exists() or any(
        member.peer_id in named or member.capabilities.community == link.community_id
        for member in members
    )


def has_stored(directory: Path) -> bool:
    """Whether a data dir has logs, weights or data."""
    files = find_owned_files(directory)
    return any(file.is_relative_to(directory / store) for file in files for store in _STORES)


def forget_contacts(directory: Path) -> None:
    """Deletes what connects a node to its former swarm. Raises ResourceError."""
    for name in _CONTACTS:
        with file_errors(f"cannot delete {directory / name}"):
            (directory / name).unlink(missing_ok=True)


def _farewell(config: NodeConfig) -> str:
    former = "former swarm" if config.community else "community"
    left = f"this node has left its {former}, and forgotten those peers"
    with suppress(MalformedError):  # the node reports an invalid --listen
        if any(parse(addr).port for addr in config.listen):
            return (
                f"{left}; they can still dial its fixed port, which would connect them to its new "
                "swarm: choose another with --listen"
            )
    return left
