"""`p2pnet events` shows a node's events, `p2pnet trace` a network's events on all nodes."""

from __future__ import annotations

import json
from contextlib import aclosing
from pathlib import Path

import click

from p2pnet.base.datadir import write_shared
from p2pnet.base.output_files import check_output
from p2pnet.base.text import printable
from p2pnet.cli.options import (
    Command,
    CommonOptions,
    NewFile,
    client_options,
    data_dir_option,
    overwrite_option,
    query,
)
from p2pnet.cli.output import print_json
from p2pnet.errors import UsageError

_CLOCK_MS = 1000  # smaller clock differences are not reported


@click.command(cls=Command, example="events --follow")
@click.option("--follow", is_flag=True, help="Continue with new events until Ctrl-C.")
@click.option(
    "--since", default="", metavar="T",
    help="Show only events newer than this: 90s, 10m, 2h, or an event's `at`.",
)  # fmt: skip
@click.option(
    "--network", default="", metavar="NAME",
    help="Show only events of this network, by name or id.",
)  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print one line of JSON per event.")
@data_dir_option
def events(data_dir: Path, follow: bool, since: str, network: str, as_json: bool) -> None:
    """Show the local node's events in causal order.

    --network also accepts a cancelled network.

    JSON: one {"event", "at", "wall_ms", ...} per line. With --follow, the event `following`
    separates past events from new ones.
    """
    from p2pnet.base.clock import wall_ms
    from p2pnet.base.keys import short
    from p2pnet.inspection import node_events
    from p2pnet.inspection import trace as ask
    from p2pnet.inspection.describe import member_json
    from p2pnet.inspection.event_messages import with_names

    try:
        after = node_events.since_of(since, wall_ms())
    except UsageError as error:
        raise click.BadParameter(str(error), param_hint="--since") from None
    shown = 0

    async def show() -> None:
        nonlocal shown
        members = [] if as_json else map(member_json, await client.session.members())
        names = {short(member["peer_id"]): member["name"] for member in members}
        found = ask.events(client.session, follow=follow, since=after, network=network)
        async with aclosing(found):  # also when a reader such as `head` closes the pipe
            async for event in found:
                told = event.to_json()
                del told["node"]
                shown += 1
                if as_json:
                    print_json(told)
                elif event.event != "following":
                    when = node_events.time_of(event.wall_ms)
                    fields = dict(event.fields)
                    if name := fields.pop("peer_name", ""):
                        names[short(fields["peer"])] = name
                    words = with_names(node_events.fields_text(fields), names)
                    click.echo(printable(f"{when}  {event.event:14}  {words}").rstrip())

    with query(data_dir) as client:
        client.run(show(), node_events.FOLLOW_TIMEOUT_S)
    if network and not shown:
        click.echo(f"p2pnet: this node has no events of a network {network!r}", err=True)


@click.command(cls=Command, example="trace digits --output trace.json")
@click.argument("name", metavar="NETWORK")
@click.option(
    "--output", type=NewFile(), help="Write a trace for ui.perfetto.dev or chrome://tracing."
)
@overwrite_option
@client_options
def trace(name: str, output: Path | None, overwrite: bool, common: CommonOptions) -> None:
    """Show a network's events on all peers in causal order.

    With --output, the trace also has what each machine did and waited for in a job in rounds.

    \b
    JSON: network_id, name, events, silent, clock_ahead_ms, out_of_order
    events: as in `p2pnet events`, plus `node`, and `ms` since the first event
    silent: members that did not answer
    clock_ahead_ms: clock offset, by peer
    out_of_order: empty unless a clock is hours off or a peer reports false events
    """
    from p2pnet.base.clock import wall_ms
    from p2pnet.base.keys import short
    from p2pnet.inspection import node_events
    from p2pnet.inspection import trace as ask
    from p2pnet.inspection.chrome_trace import chrome_trace
    from p2pnet.inspection.job_timeline import job_timeline

    if output is not None:
        check_output(output, overwrite=overwrite)
    with common.connect() as client:
        shown, timeline = client.run(ask.trace(client.session, name))
        if output is not None:
            network = client.run(client.session.find(name))
            job = client.run(job_timeline(client.session, network, spans=True))
            write_shared(output, json.dumps(chrome_trace(timeline, job, wall_ms())).encode())
    lines = [
        f"{row['ms'] / 1000:10.3f}  {short(event.node)}  {event.event:14}  "
        f"{node_events.fields_text(event.fields)}".rstrip()
        for row, event in zip(shown["events"], timeline.events, strict=True)
    ]
    lines = lines or [f"No peer has events of {shown['name']}."]
    for node, ahead in shown["clock_ahead_ms"].items():
        if abs(ahead) >= _CLOCK_MS:
            direction = "ahead of" if ahead > 0 else "behind"
            lines += [
                f"The clock of {short(node)} is {abs(ahead) / 1000:.1f} s {direction} this node's."
            ]
    lines += [f"Not in causal order: {sentence}." for sentence in shown["out_of_order"]]
    lines += [f"{peer} did not answer: its events are missing." for peer in shown["silent"]]
    if output is not None:
        lines += [f"Wrote {output}: open it in https://ui.perfetto.dev or chrome://tracing."]
    common.print(shown, lines)
