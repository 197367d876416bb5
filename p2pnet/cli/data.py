"""`p2pnet data`: training data that peers keep."""

from __future__ import annotations

import shlex
from typing import Any

import click

from p2pnet.base.text import counted
from p2pnet.base.units import format_size
from p2pnet.cli.options import CommandGroup, CommonOptions, client_options


@click.group(cls=CommandGroup)
def data() -> None:
    """Have peers keep training data, and list what they keep.

    Each dataset is on three peers, and with whoever feeds a job with it; if one goes, another takes
    its place. JSON of a dataset:

    \b
    name, dataset_id, samples, size_bytes, parts, source, owner, keepers
    x, y: {"dtype", "shape"} of a sample
    digest: the same for the same samples
    """


@data.command()
@click.argument("name")
@click.argument("ref")
@client_options
def register(name: str, ref: str, common: CommonOptions) -> None:
    """Have peers keep the data REF, as for `train --data`, under a name.

    At most 16 GiB. Your machine reads files and URLs, and sends peers what is in them.
    JSON: the dataset.
    """
    from p2pnet.client.training.data_sources import TrainingData

    found = TrainingData(ref)  # reports an invalid file before connecting
    with common.connect() as client:
        row = client.register_data(name, found)
    text = (
        f"{row['samples']} samples ({format_size(row['size_bytes'])}) are on "
        f"{counted(len(row['keepers']), 'peer')}. Train with them: `p2pnet train NETWORK --data "
        f"{shlex.quote(name)}`."
    )
    common.print(row, text)


@data.command("list")
@client_options
def list_(common: CommonOptions) -> None:
    """List the datasets that members keep."""
    with common.connect() as client:
        rows = client.datasets()
    none = "No member keeps a dataset: register one with `p2pnet data register`."
    common.print(rows, map(_line, rows), none)


@data.command()
@click.argument("name")
@client_options
def show(name: str, common: CommonOptions) -> None:
    """Show a dataset and who keeps it, or what other data has, named as for `train --data`."""
    from p2pnet.client.training.data_sources import TrainingData

    row = TrainingData(name).about()
    if row is None:
        with common.connect() as client:
            row = client.dataset(name)
    lines = [_line(row), f"digest {row['digest']}"]
    lines += [f"{column}: {row[column]['dtype']}{row[column]['shape']}" for column in "xy"]
    lines += [f"from {row['source']}"] if row["source"] else []
    common.print(row, lines + [f"on {peer_id}" for peer_id in row["keepers"]])


@data.command()
@click.argument("name")
@client_options
def drop(name: str, common: CommonOptions) -> None:
    """Have peers delete a dataset that you registered.

    JSON: {"name"}.
    """
    with common.connect() as client:
        client.drop_data(name)
    common.print({"name": name}, f"{name} is no longer needed: peers delete it.")


def _line(row: dict[str, Any]) -> str:
    what = f"{row['samples']} samples, {format_size(row['size_bytes'])}"
    if not row["dataset_id"]:
        return what
    name = row["name"] or "(no name)"
    return f"{name}  {row['dataset_id']}  {what}, on {counted(len(row['keepers']), 'peer')}"
