"""Reports a community's state in `p2pnet join`: as status rows, and as a line for each change."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from datetime import datetime
from pathlib import Path

from p2pnet.base.driver import loop_time
from p2pnet.cli.node.status_rows import LiveView
from p2pnet.client.query_client import open_query_client
from p2pnet.client.session import Session
from p2pnet.dashboard.community_state import CommunityState
from p2pnet.dashboard.community_status import HEADINGS
from p2pnet.dashboard.terminal.change_log import ChangeLog
from p2pnet.errors import P2PNetError

logger = logging.getLogger(__name__)

BUSY_EVERY_S, IDLE_EVERY_S = 2.0, 5.0  # these polls stay on this machine
ONLY_ROWS = "job", "machine", "share", "traffic"  # a terminal's status rows replace these lines
NO_ROWS = "cost", "traffic"  # every node has a row for the latter


def report(
    data_dir: Path, live: LiveView, print_line: Callable[[str], None], closed: threading.Event
) -> None:
    """Follows the node that runs in a data dir, until `closed` is set. Blocks."""
    with open_query_client(data_dir, (), None) as client:
        following = client.thread.submit(_follow, client.session, live, print_line)
        closed.wait()
        following.cancel()


async def _follow(session: Session, live: LiveView, print_line: Callable[[str], None]) -> None:
    state, log = CommunityState(session, all_machines=False), ChangeLog()
    while True:
        try:
            status = await state.read()
        except P2PNetError as error:
            logger.debug("the community's state will be read again: %s", error)
            status = None
        except Exception:
            logger.exception("the community's state is no longer shown")
            return
        if status is not None:
            status["text"].pop("advice", None)  # it is for whoever has begun the job
            texts, changes = status["text"], log.changes(status, loop_time())
            rows = [(HEADINGS[topic], texts[topic]) for topic in texts if topic not in NO_ROWS]
            has_rows, at = live.show_community(rows), f"{datetime.now():%Y-%m-%d %H:%M:%S}"
            for topic, text in changes.items():
                if not (has_rows and topic in ONLY_ROWS):
                    print_line(f"{at}  {HEADINGS[topic]}: {text}")
        await asyncio.sleep(BUSY_EVERY_S if status and status["jobs"] else IDLE_EVERY_S)
