"""Decides which swarm a node without a community is in, and prepares its data dir for that.

A node is in a private swarm unless its user has asked for a public one: by --public, or by giving
an unused node bare addresses. What a node has stored never goes with it into another swarm.
"""

from __future__ import annotations

import logging
from contextlib import closing
from pathlib import Path

from p2pnet.base.datadir import DataDir
from p2pnet.bootstrap.link import SwarmLink
from p2pnet.cli.node.former_swarm import (
    forget_contacts,
    has_stored,
    leave_former_swarm,
    stored_data_error,
)
from p2pnet.cli.node.join_flags import JoinFlags
from p2pnet.errors import UsageError
from p2pnet.net import identity
from p2pnet.net.multiaddr import parse
from p2pnet.node import private_swarm
from p2pnet.node.node_config import NodeConfig
from p2pnet.node.persistence import known_members
from p2pnet.records.swarm_key import after_link

logger = logging.getLogger(__name__)


def choose_swarm(config: NodeConfig, flags: JoinFlags) -> bool:
    """Returns whether the node's swarm is public.

    Raises:
        UsageError: the flags contradict each other, or would expose what the node has stored.
        LocalError: another node runs in the data dir, or it cannot be used.
    """
    link, is_closed = flags.swarm_link, bool(config.members or config.authorities)
    if not flags.sources and (is_closed or config.public):
        link = None  # it is only the default list's
    if is_closed and (link is not None or flags.asks_for_public):
        raise UsageError(
            "--members decides who may connect, so it goes with neither a swarm's link nor "
            "--public: name a member's address with --bootstrap"
        )
    if link is not None and flags.asks_for_public:
        raise UsageError("this is the link of a private swarm: leave out --public")
    if flags.changes_community:
        _leave_community(config, flags)
    with closing(DataDir(config.data_dir)) as data:
        data.open()
        if is_closed:
            _enter_closed(data.path)
            return False
        if link is not None:
            _enter_private(data.path, link, is_default=not flags.sources)
            return False
        if config.public or _has_public_peers(data.path, config, flags):
            _enter_public(data.path)
            return True
        if flags.was_public:
            forget_contacts(data.path)
        return False


def _leave_community(config: NodeConfig, flags: JoinFlags) -> None:
    """Refuses first, since a node that stays a member needs its contacts and ports."""
    if has_stored(config.data_dir):
        if config.public:
            raise stored_data_error(config.data_dir, "strangers")
        if flags.swarm_link is not None and flags.sources:
            raise stored_data_error(config.data_dir, "this swarm's members")
    leave_former_swarm(config)


def _enter_closed(directory: Path) -> None:
    """The key admits nobody yet, but marks what the node stores as private."""
    if private_swarm.read_key(directory) is None:
        key = private_swarm.new_key(directory)
        key.ClearField("known_members")  # the list may shut some of them out
        private_swarm.write_key(directory, key)


def _enter_private(directory: Path, link: SwarmLink, *, is_default: bool) -> None:
    """`is_default` is for the default list's link, which moves no node that is in use."""
    former = private_swarm.read_key(directory) or private_swarm.new_key(directory)
    key = after_link(former, link.swarm_id, link.secret, link.peer_ids)
    if key is None:
        if is_default and (has_stored(directory) or known_members(directory)):
            logger.warning(
                "the default list has another swarm's link, but this node stays in its own: to "
                "join that one, start a node with its own --data-dir"
            )
            return
        if has_stored(directory):
            raise stored_data_error(directory, "this swarm's members")
        if known_members(directory):
            forget_contacts(directory)
            logger.warning("this node has left its former swarm, and forgotten those peers")
        key = link.key()
    elif key.secret != link.secret:
        logger.warning("this link has been replaced, so the node uses only its addresses")
    private_swarm.write_key(directory, key)


def _enter_public(directory: Path) -> None:
    """A data dir from before links was open to anybody, and may stay so."""
    if private_swarm.read_key(directory) is not None:
        if has_stored(directory):
            raise stored_data_error(directory, "strangers")
        forget_contacts(directory)
        private_swarm.delete_key(directory)


def _has_public_peers(directory: Path, config: NodeConfig, flags: JoinFlags) -> bool:
    """Whether bare addresses stand for a public swarm, and not for members of the node's own."""
    if "bootstrap" in flags.recalled:
        return False
    me = identity.load_or_create(directory / "identity").peer_id
    others = {parse(addr).peer_id for addr in config.bootstrap} - {me}
    has_key = private_swarm.read_key(directory) is not None
    is_undecided = config.bootstrap_unread and not has_key  # an unread list may have its link
    if not (others or config.hivemind_swarms or is_undecided):
        return False
    if not flags.sources and has_key:
        return False  # the default list has gained peers since the node's first run
    members = {member.peer_id for member in known_members(directory)}
    if not (members or has_stored(directory)):
        return True
    if others and others.isdisjoint(members):
        logger.warning(
            "this node stays in its private swarm, so it reaches these bootstrap peers only if "
            "they are members: for a public swarm, start a node with its own --data-dir"
        )
    return False
