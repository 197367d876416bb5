"""Announces the gateway's node in a hivemind swarm, so that others can join the p2pnet swarm."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from p2pnet.base.clock import wall_ms
from p2pnet.bootstrap.introduction import key_of, open_introduction
from p2pnet.client.session import Session
from p2pnet.hivemind.swarm.dht_entries import Stored
from p2pnet.v1 import control_pb2

if TYPE_CHECKING:  # it imports hivemind, which is not needed here
    from p2pnet.hivemind.swarm.daemon_shell import Daemon

logger = logging.getLogger(__name__)

INTRODUCTION_TTL_S = 120  # short, so that dead nodes soon disappear
REINTRODUCE_S = 40.0
ADDRS_CHECK_S = 5.0  # between checks whether the node's addresses have changed
INTRODUCE_RETRY_S = 5.0  # after the swarm has rejected the introduction


async def run_introducing(session: Session, daemon: Daemon, name: str) -> None:
    """Keeps an introduction of the node in the swarm until cancelled.

    Args:
        name: the p2pnet swarm's name in the hivemind swarm.

    Raises:
        P2PNetError: node or daemon are gone, or the node has no address to announce.
    """
    now = asyncio.get_running_loop().time
    published: tuple[object, ...] = ()
    due_at = 0.0
    warned = False
    while True:
        reply = await session.ask_node(
            control_pb2.IntroduceRequest(name=name, valid_s=INTRODUCTION_TTL_S)
        )
        raw = reply.introduction.SerializeToString(deterministic=True)
        introduction = open_introduction(raw, name, wall_ms())
        # After a restart of the daemon the introduction may be lost.
        current = (daemon.starts, introduction.addrs, introduction.kad_protocol)
        if current != published or now() >= due_at:
            expires_s = introduction.expires_unix_ms / 1000
            if await daemon.store([Stored(key_of(name), introduction.peer_id, raw, expires_s)]):
                published, warned = current, False
                due_at = now() + REINTRODUCE_S
            else:
                if not warned:
                    logger.warning(
                        "the hivemind swarm did not accept this node's introduction, because "
                        "another value under %s expires later; retrying",
                        key_of(name),
                    )
                warned = True
                due_at = now() + INTRODUCE_RETRY_S
        await asyncio.sleep(ADDRS_CHECK_S)
