"""`p2pnet top`: the swarm in a terminal."""

from __future__ import annotations

import logging
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pnet.cli.options import data_dir_option, json_option
from p2pnet.cli.output import print_json
from p2pnet.errors import UsageError

if TYPE_CHECKING:
    from p2pnet.client.session import Session

WHOLE_S = 15.0  # for networks whose orchestrator does not answer


@click.command()
@data_dir_option
@json_option
def top(data_dir: Path, as_json: bool) -> None:
    """Watch training, members and events live in this terminal.

    Arrow keys choose a network or VNode, Enter opens it, q ends.

    \b
    JSON: one snapshot, after at most 15 s:
    members: {"peer_id", "name", "state", "reach", "round_trip_s", "vnodes", "paused"}, as of
        `p2pnet members`; the local node is first
    networks: up to 32 {"network_id", "name", "state", "detail", "step", "committed_step",
        "orchestrator", "vnodes", "steps", "traffic", "quarantine", "scores", "best"}
    In networks: vnodes: {"vnode", "type", "peer_id", "standbys"};
        steps: {"step", "loss", "accuracy"}, of many steps means; null if unknown;
        traffic: {"from", "to", "bytes_per_s"}: what goes between hosts, both ways, for VNodes
        that hear from each other;
        quarantine: as of `p2pnet quarantine list`, without network;
        scores, best: as of `p2pnet jobs`, but of the best only the step
    events: {"event", "at", "wall_ms", "text"}: the last hour's, in words
    hosted: what the local node computes for: {"network", "vnodes", "step"};
        without vnodes it answers for the whole network
    today: what this machine has done for others since midnight: lent_s, computed_s,
        steps, relayed_bytes; and kept_bytes, what it keeps now
    """
    import asyncio

    from p2pnet.base.datadir import DataDir
    from p2pnet.client.session import Session
    from p2pnet.net import identity

    data = DataDir(data_dir)
    socket = data.socket()  # says so if no node runs there
    if not as_json and not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise UsageError("top needs a terminal: use --json to have what it shows in a program")

    async def run() -> None:
        # A closed swarm answers only its members.
        session = Session(socket, [identity.load(data.path / "identity")])
        try:
            await session.info()
            if as_json:
                print_json(await _snapshot(session))
            else:
                await _show(session)
        finally:
            await session.close()

    asyncio.run(run())


async def _snapshot(session: Session) -> Mapping[str, Any]:
    import asyncio

    from p2pnet.features.dashboard.terminal.swarm import is_complete, snapshot
    from p2pnet.features.dashboard.watcher import Watcher

    view: Mapping[str, Any] = {}
    try:
        async with asyncio.timeout(WHOLE_S):
            async for view in Watcher(session).views():
                if is_complete(view):
                    break
    except TimeoutError:
        click.echo("p2pnet: not all networks have answered: some may be missing", err=True)
    return snapshot(view)


async def _show(session: Session) -> None:
    import asyncio

    from p2pnet.client.inspection.explain import explain
    from p2pnet.features.dashboard.terminal.top import Top
    from p2pnet.features.dashboard.view_model import history_of
    from p2pnet.features.dashboard.watcher import Watcher

    async def history(of: str) -> Mapping[str, Any]:
        return history_of(await explain(session, of))

    shown = Top(Watcher(session).views, history)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, shown.exit)
    if sys.stderr.isatty():
        logging.disable()  # messages would be written over what is shown
    await shown.run_async()
