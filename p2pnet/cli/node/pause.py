"""`p2pnet pause` and `p2pnet resume`: stop and restart computing for others."""

from __future__ import annotations

import json
from pathlib import Path

import click

from p2pnet.base.units import parse_duration
from p2pnet.cli.options import Command, Parsed, data_dir_option, json_option, query
from p2pnet.cli.output import print_result
from p2pnet.errors import UsageError
from p2pnet.node.timings import DRAIN_WAIT_S


@click.command(cls=Command, example="pause --for 2h")
@click.option(
    "--for", "for_s", type=Parsed("duration", parse_duration), metavar="DURATION",
    show_default="until `p2pnet resume`",
    help="How long to pause, such as 2h or 30m.",
)  # fmt: skip
@data_dir_option
@json_option
def pause(for_s: float | None, data_dir: Path, as_json: bool) -> None:
    """Stop computing for others, to free this machine for yourself.

    The local node's VNodes move to other peers. It remains a member of the swarm, and still
    answers your own chats. The pause outlasts a restart.

    JSON: the same as `p2pnet drain`; `left` counts the VNodes that wait for another host.
    """
    from p2pnet.v1 import control_pb2

    if for_s == 0:
        raise UsageError("--for must be longer than zero: use for example --for 2h, or omit it")
    request = control_pb2.PauseRequest(for_s=for_s or 0)
    with query(data_dir) as client:
        reply = client.run(client.session.ask_node(request, DRAIN_WAIT_S))
    drained = json.loads(reply.json)
    text = f"Paused. {drained['moved']} VNodes moved away; `p2pnet resume` ends the pause."
    if drained["left"]:
        text += f"\n{drained['left']} VNodes wait until there is another host for them."
    print_result(drained, as_json, text)


@click.command(cls=Command, example="resume")
@data_dir_option
@json_option
def resume(data_dir: Path, as_json: bool) -> None:
    """Resume hosting after `pause`, `drain` or an automatic pause.

    A monthly traffic limit that was reached during a pause takes a second `resume`.

    JSON: {"paused"}, which is true only in that case.
    """
    from p2pnet.v1 import control_pb2

    with query(data_dir) as client:
        reply = client.run(client.session.ask_node(control_pb2.ResumeRequest(), DRAIN_WAIT_S))
    text = "The node accepts VNodes again."
    if reply.still_paused:
        text = f"Still paused: {reply.still_paused}. Another `p2pnet resume` overrides this."
    print_result({"paused": bool(reply.still_paused)}, as_json, text)
