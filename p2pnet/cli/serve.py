"""`p2pnet serve`: has idle peers answer for a network."""

from __future__ import annotations

import click

from p2pnet.cli.options import CommonOptions, Parsed, client_options, release_option
from p2pnet.errors import UsageError

_AUTO = "auto"


def _copies(text: str) -> int:
    from p2pnet.client.inference.serving import COPIES_MAX

    if text == _AUTO:
        return 0
    if not text.isdecimal() or not 1 <= int(text) <= COPIES_MAX:
        raise UsageError(f"{text!r} is not a number from 1 to {COPIES_MAX}, or {_AUTO}")
    return int(text)


@click.command()
@click.argument("name")
@click.option(
    "--copies", type=Parsed("number", _copies), default=_AUTO, show_default=True,
    metavar="N|auto",
    help="How many peers, up to 64, idle ones first; auto: all idle ones, which have no VNodes.",
)  # fmt: skip
@release_option
@client_options
def serve(name: str, copies: int, common: CommonOptions) -> None:
    """Have more peers answer for a network, with its last commit, until Ctrl-C.

    JSON: a line for each change, {"peers", "step", "refused"}: `step` is that of the oldest commit
    among them, and `refused` says why fewer answer than you asked for.
    """
    with common.connect() as client:
        network = client.network(name)
        for state in network.serve(copies):
            peers = len(state.peers)
            them = "1 more peer answers" if peers == 1 else f"{peers} more peers answer"
            text = f"{them} for {state.network}, as of step {state.step}."
            if not peers:
                why = state.refused or "none is idle; with --copies N busy ones are asked, too"
                text = f"No other peer answers for {state.network}: {why}."
            row = {"peers": list(state.peers), "step": state.step, "refused": state.refused}
            common.print(row, text)
