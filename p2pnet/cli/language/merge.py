"""`p2pnet merge`: freezes what a network has learned as a new network."""

from __future__ import annotations

import click

from p2pnet.cli.options import WEIGHT_FORMAT, Command, CommonOptions, Integer, client_options
from p2pnet.cli.progress_bar import ProgressBar


@click.command(cls=Command, example="merge tuned --name smol2")
@click.argument("network")
@click.option("--name", required=True, help="The new network's name.")
@click.option(
    "--step", type=Integer(1),
    help="Use an earlier commit that was kept (`train --keep`), or a charter's earlier release.",
)  # fmt: skip
@click.option(
    "--weights", type=WEIGHT_FORMAT,
    show_default="as in NETWORK, but int8 for the int4 matrices that its adapter changes",
    help="The format of the new weights.",
)  # fmt: skip
@client_options
def merge(
    network: str, name: str, step: int | None, weights: str | None, common: CommonOptions
) -> None:
    """Make a frozen network from a trained one, with its adapter merged into the weights.

    The new network runs at the speed of an imported model, and `train --adapter` fine-tunes it
    further. It has the same access restrictions. NETWORK stays as it is.

    JSON: {"network_id", "name", "weights", "partly_int8"}; partly_int8: the weights are int4,
    except for matrices that an adapter has changed.
    """
    with common.connect() as client, ProgressBar("merging layers") as bar:
        trained = client.network(network)
        if step and trained.info.charter:
            trained, step = client.network(f"{network}@{step}"), None
        merged = trained.merge(name, step, weights=weights or "", progress=bar.show)
        graph = merged.graph
    partly_int8 = any(node.in_int8 for node in graph.nodes)
    formats = "int4, and int8 where an adapter changed them" if partly_int8 else graph.weights
    id = merged.info.network_id
    common.print(
        {"network_id": id, "name": name, "weights": graph.weights, "partly_int8": partly_int8},
        f"{name} ({id}) is placed, with weights in {formats}. `p2pnet train {name} --adapter r=8` "
        "fine-tunes it further.",
    )
