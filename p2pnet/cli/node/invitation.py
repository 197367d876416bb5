"""Passes the secret in `join`'s link on to the node, which may be running already."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from p2pnet.base.datadir import SHARED_DIRECTORY_ADVICE, DataDir, DataDirInUseError
from p2pnet.bootstrap.link import Link, SwarmLink
from p2pnet.cli.options import query
from p2pnet.errors import UsageError
from p2pnet.net import identity
from p2pnet.node.community.seat_claim import save_claim
from p2pnet.v1.control_pb2 import SwarmLinkRequest


def accept_invitation(data_dir: Path, link: Link, *, may_be_running: bool) -> bool:
    """Saves the node's claim to a seat. Returns whether the node is running.

    Raises:
        ResourceError: the data dir cannot be used, or its node must not run or does not answer.
    """
    with closing(DataDir(data_dir)) as data:
        is_running = False
        try:
            data.open()
        except DataDirInUseError:
            if not may_be_running:
                raise
            _check_node_answers(data.path)
            is_running = True
        save_claim(data.path, link, identity.load_or_create(data.path / "identity").peer_id)
    return is_running


def tell_running_node(data_dir: Path, link: SwarmLink) -> None:
    """Has the node in a data dir change to its swarm's new link.

    Raises:
        UsageError: the link is of another swarm, or was replaced.
        ResourceError: the node does not answer.
    """
    _check_node_answers(data_dir)
    with query(data_dir) as client:
        client.run(client.session.ask_node(SwarmLinkRequest(link=link.written())))


def _check_node_answers(data_dir: Path) -> None:
    """Raises DataDirInUseError unless the lock's holder is a node on this machine."""
    try:
        with query(data_dir) as client:
            client.run(client.session.info())
    except UsageError:
        raise DataDirInUseError(
            f"{data_dir} is locked by a node that does not answer on this machine: if it is just "
            f"starting or stopping, try again; {SHARED_DIRECTORY_ADVICE}"
        ) from None
