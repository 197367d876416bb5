"""`p2pnet dashboard`: the community, its chat and the swarm in a browser."""

from __future__ import annotations

from pathlib import Path

import click

from p2pnet.base import source_code
from p2pnet.base.datadir import DataDir
from p2pnet.cli.options import Command, data_dir_option, json_option
from p2pnet.cli.output import print_result
from p2pnet.cli.terminal import stop_event


@click.command(cls=Command, example="dashboard")
@click.option(
    "--listen", "address", default="127.0.0.1:0", show_default="a free port", metavar="HOST:PORT",
    help="The address to serve the dashboard on, if the node does not serve it already.",
)  # fmt: skip
@click.option(
    "--no-browser", is_flag=True,
    help="Print the dashboard's address without opening a browser.",
)  # fmt: skip
@data_dir_option
@json_option
def dashboard(address: str, no_browser: bool, data_dir: Path, as_json: bool) -> None:
    """Open the local node's dashboard and chat in a browser.

    If the node does not serve it (`p2pnet join --dashboard`), this command does, until Ctrl-C.
    JSON: {"event": "ready", "dashboard", "metrics", "controls"}. `controls` is the dashboard's
    address with this run's token, which lets a page read your examples and sign as you: do not
    share it.
    """
    import asyncio

    from p2pnet.dashboard.launch import with_ticket, with_token
    from p2pnet.dashboard.server import listen_on_loopback, running_dashboard, serve
    from p2pnet.http_api.http_owner import new_token
    from p2pnet.http_api.http_server import url_of

    DataDir(data_dir).socket()  # raises if no node runs there

    def show(url: str, token: str) -> None:
        controls = with_token(url, token)
        urls = {"dashboard": url, "metrics": f"{url}/metrics", "controls": controls}
        text = f"Chat and dashboard, for you only: {controls}"
        print_result({"event": "ready", **urls}, as_json, text)
        if not no_browser:
            click.launch(with_ticket(url, token))

    async def run() -> None:
        stop, token = stop_event(as_json), new_token()
        with listen_on_loopback(address) as listener:
            show(url_of(listener), token)
            if not as_json:
                click.echo("Press Ctrl-C to stop.")
            await serve(data_dir, listener, token, stop)

    if running := running_dashboard(data_dir):
        show(*running)
    else:
        source_code.pin()
        asyncio.run(run())
