"""Decides which swarm a node without a community is in, and prepares its data dir for that.

A node is in a private swarm unless its user has asked for a public one: by --public, or by giving
an unused node the address of a peer that accepts strangers. What a node has stored never goes with
it into another swarm.
"""

from __future__ import annotations

import logging
from contextlib import closing
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from pathlib import Path

import trio

from p2pnet.base.backoff import Backoff
from p2pnet.base.datadir import DataDir
from p2pnet.bootstrap.joining import ALONE_MIN_S, JOIN_RETRY_MAX_S
from p2pnet.bootstrap.link import SwarmLink
from p2pnet.bootstrap.public_check import accepts_strangers
from p2pnet.bootstrap.sources import Bootstrap, read_all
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
from p2pnet.net.network import NotAdmittedError
from p2pnet.node import private_swarm
from p2pnet.node.node_config import NodeConfig
from p2pnet.node.persistence import known_members
from p2pnet.records.swarm_key import after_link

logger = logging.getLogger(__name__)


class SwarmKind(Enum):
    """UNDECIDED is private, until `wait_for_public_swarm` finds that the node's peers are not."""

    PRIVATE = auto()
    PUBLIC = auto()
    UNDECIDED = auto()


def choose_swarm(config: NodeConfig, flags: JoinFlags) -> SwarmKind:
    """Returns the kind of the node's swarm.

    Raises:
        NotAdmittedError: the node has no link, and its bootstrap peers require one.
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
            return SwarmKind.PRIVATE
        if link is not None:
            if not flags.was_public and private_swarm.has_lost_key(data.path):
                _restore_key(data.path, link)
            _enter_private(data.path, link, is_default=not flags.sources)
            return SwarmKind.PRIVATE
        peers = Bootstrap(config.bootstrap, hivemind_swarms=config.hivemind_swarms)
        is_open = not config.public and _follows_addresses(data.path, config, flags)
        if config.public or (is_open and trio.run(_is_public, peers, config)):
            _enter_public(data.path)
            return SwarmKind.PUBLIC
        if flags.was_public:
            forget_contacts(data.path)
        return SwarmKind.UNDECIDED if is_open else SwarmKind.PRIVATE


async def wait_for_public_swarm(config: NodeConfig, flags: JoinFlags) -> bool:
    """Asks an undecided node's peers until one accepts it. False if the node is in use by then.

    Raises:
        NotAdmittedError: they require a link.
    """
    backoff = Backoff(ALONE_MIN_S, JOIN_RETRY_MAX_S)
    read = partial(read_all, config.bootstrap_sources or (), optional="all")

    def is_undecided() -> bool:
        return flags.is_undecided and _is_unused(config.data_dir)

    while True:
        await trio.sleep(backoff.failed())
        peers = await trio.to_thread.run_sync(read, abandon_on_cancel=True)  # type: ignore[call-arg]
        if peers.links or peers.swarm_links or not is_undecided():
            return False
        try:
            if await _is_public(peers, config):
                return is_undecided()
        except NotAdmittedError:
            if is_undecided():
                raise


def enter_found_swarm(config: NodeConfig, flags: JoinFlags) -> NodeConfig:
    """Prepares the stopped node that `wait_for_public_swarm` was true for, to run again."""
    with closing(DataDir(config.data_dir)) as data:
        data.open()
        if not (flags.is_undecided and _is_unused(data.path)):  # it was used while it stopped
            return replace(config, community=flags.link)
        _enter_public(data.path)
    flags.set_public(True)
    return replace(config, public=True)


async def _is_public(peers: Bootstrap, config: NodeConfig) -> bool:
    me = _own_id(config.data_dir)
    others = tuple(addr for addr in peers.addrs if parse(addr).peer_id != me)
    return await accepts_strangers(replace(peers, addrs=others), config.kad_protocol)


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


def _restore_key(directory: Path, link: SwarmLink) -> None:
    """Without a key, only a member's address in the link shows that it is of the node's swarm."""
    members = {member.peer_id for member in known_members(directory)}
    if members.isdisjoint(link.peer_ids):
        if has_stored(directory):
            raise UsageError(
                f"{directory} has lost its swarm's link, and this one names no member that it "
                "knows: give the link that `p2pnet invite` prints on a machine that it has worked "
                "with, or join with a new --data-dir"
            )
        forget_contacts(directory)
    private_swarm.write_key(directory, link.key())


def _enter_private(directory: Path, link: SwarmLink, *, is_default: bool) -> None:
    """`is_default` is for the default list's link, which moves no node that is in use."""
    former = private_swarm.read_key(directory) or private_swarm.new_key(directory)
    key = after_link(former, link.key(), link.peer_ids)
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
        if known_members(directory):
            forget_contacts(directory)
        private_swarm.delete_key(directory)


def _follows_addresses(directory: Path, config: NodeConfig, flags: JoinFlags) -> bool:
    """Whether bare addresses may stand for a public swarm, or only for members of its own."""
    others = {parse(addr).peer_id for addr in config.bootstrap} - {_own_id(directory)}
    if not (others or config.hivemind_swarms or config.bootstrap_unread):
        return False
    if not flags.sources and private_swarm.read_key(directory) is not None:
        return False  # the default list has gained peers since the node's first run
    if _is_unused(directory):
        return True
    members = {member.peer_id for member in known_members(directory)}
    if others and others.isdisjoint(members) and "bootstrap" not in flags.recalled:
        logger.warning(
            "this node stays in its private swarm, so it reaches these bootstrap peers only if "
            "they are members: for a public swarm, start a node with its own --data-dir"
        )
    return False


def _is_unused(directory: Path) -> bool:
    """Whether the node has no members, no data, and no link but the one that it made at first."""
    key = private_swarm.read_key(directory)
    has_other_link = key is not None and not key.created_at_ms
    return not (has_other_link or known_members(directory) or has_stored(directory))


def _own_id(directory: Path) -> str:
    return identity.load_or_create(directory / "identity").peer_id
