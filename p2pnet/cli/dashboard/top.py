"""`p2pnet top`: the swarm in a terminal."""

from __future__ import annotations

import logging
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pnet.base.datadir import DataDir
from p2pnet.cli.options import Command, data_dir_option, json_option
from p2pnet.cli.output import print_json
from p2pnet.errors import UsageError
from p2pnet.platforms.processes import on_signal
from p2pnet.platforms.terminal import is_terminal

if TYPE_CHECKING:
    from p2pnet.client.session import Session

VIEW_TIMEOUT_S = 15.0  # for networks whose orchestrator does not answer


@click.command(cls=Command, example="top")
@data_dir_option
@json_option
def top(data_dir: Path, as_json: bool) -> None:
    """Watch training, members and events live in this terminal.

    Arrow keys select a network or VNode, Enter opens it, q quits.

    \b
    JSON: one snapshot, after at most 15 s:
    members: {"peer_id", "name", "state", "reach", "round_trip_s", "vnodes", "paused"}, as in
        `p2pnet members`; the local node is first
    networks: up to 32 {"network_id", "name", "state", "detail", "step", "committed_step",
        "orchestrator", "vnodes", "steps", "traffic", "quarantine", "scores", "best"}
    In networks: vnodes: {"vnode", "type", "peer_id", "standbys"};
        steps: {"step", "loss", "accuracy"}, averaged if there are many; null if unknown;
        traffic: {"from", "to", "bytes_per_s"}, in both directions, for edges between hosts;
        quarantine: as in `p2pnet quarantine list`, without network;
        scores, best: as in `p2pnet jobs`, but best is only the step
    events: {"event", "at", "wall_ms", "text"} of the last hour
    hosted: {"network", "vnodes", "step"} for each network on the local node;
        without vnodes, the node serves the whole network
    today: this machine's totals since midnight: lent_s (time available), computed_s,
        steps, relayed_bytes; and kept_bytes, what it currently stores
    """
    import asyncio

    from p2pnet.dashboard.watcher import node_session

    DataDir(data_dir).socket()  # raises if no node runs there
    if not as_json and not (is_terminal(sys.stdin) and is_terminal(sys.stdout)):
        raise UsageError("top needs a terminal: use --json for a snapshot instead")

    async def run() -> None:
        async with node_session(data_dir) as session:
            await session.info()
            if as_json:
                print_json(await _snapshot(session))
            else:
                await _show(session)

    asyncio.run(run())


async def _snapshot(session: Session) -> Mapping[str, Any]:
    from p2pnet.dashboard.terminal.swarm import is_complete, snapshot
    from p2pnet.dashboard.watcher import Watcher

    view = await Watcher(session).read_once(is_complete, VIEW_TIMEOUT_S)
    if not is_complete(view):
        click.echo("p2pnet: not all networks have answered: some may be missing", err=True)
    return snapshot(view)


async def _show(session: Session) -> None:
    import asyncio

    from p2pnet.dashboard.terminal.top import Top
    from p2pnet.dashboard.view_model import history_of
    from p2pnet.dashboard.watcher import Watcher
    from p2pnet.inspection.explain import explain

    async def history(of: str) -> Mapping[str, Any]:
        return history_of(await explain(session, of))

    shown = Top(Watcher(session).views, history)
    on_signal(asyncio.get_running_loop(), signal.SIGTERM, shown.exit)
    if sys.stderr.isatty():
        logging.disable()  # messages would garble the screen
    await shown.run_async()
