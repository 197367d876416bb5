"""`p2pnet serve`: adds inference replicas of a network on idle peers."""

from __future__ import annotations

import click

from p2pnet.cli.input_options import release_option
from p2pnet.cli.options import Command, CommonOptions, Parsed, client_options, option
from p2pnet.errors import UsageError

_AUTO = "auto"


def _parse_replicas(text: str) -> int:
    from p2pnet.client.inference.serving import SERVING_PEERS_MAX

    if text == _AUTO:
        return 0
    if not text.isdecimal() or not 1 <= int(text) <= SERVING_PEERS_MAX:
        raise UsageError(f"{text!r} is not a number from 1 to {SERVING_PEERS_MAX}, or {_AUTO}")
    return int(text)


@click.command(cls=Command, example="serve digits --replicas 2")
@click.argument("name")
@option(
    "--replicas", type=Parsed("number", _parse_replicas), default=_AUTO,
    show_default=True, metavar="N|auto",
    help="How many peers serve the network, up to 64; idle ones are chosen first. `auto` takes all "
    "peers that host no VNodes.",
)  # fmt: skip
@release_option
@client_options
def serve(name: str, replicas: int, common: CommonOptions) -> None:
    """Serve a network's last commit from additional peers, until Ctrl-C.

    JSON: one {"peers", "step", "refused"} per change. `step` is the oldest commit that they serve,
    and `refused` explains why there are fewer peers than requested.
    """
    with common.connect() as client:
        network = client.network(name)
        for state in network.serve(replicas):
            peers = len(state.peers)
            subject = "1 more peer answers" if peers == 1 else f"{peers} more peers answer"
            text = f"{subject} for {state.network}, as of step {state.step}."
            if not peers:
                why = state.refused or "none is idle; --replicas N also uses busy peers"
                text = f"No other peer answers for {state.network}: {why}."
            row = {"peers": list(state.peers), "step": state.step, "refused": state.refused}
            common.print(row, text)
