"""`p2pnet evaluate`: how a network does on data that it was not trained on."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import click

from p2pnet.cli.options import (
    CommonOptions,
    apply_table_options,
    client_options,
    release_option,
    table_options,
)
from p2pnet.errors import UsageError

WIDE = 12  # classes whose table fits into a terminal
PAIRS_SHOWN = 20


@click.command()
@click.argument("name")
@click.option(
    "--data", "ref", required=True, metavar="REF", callback=apply_table_options,
    help="Samples and labels, as for `train`.",
)  # fmt: skip
@table_options
@click.option(
    "--confusion", is_flag=True, help="Also how often each class was taken for each other."
)
@release_option
@client_options
def evaluate(name: str, ref: str, confusion: bool, common: CommonOptions) -> None:
    """Judge a network, as of its last commit, by data that it was not trained on.

    Its hosts compute the outputs, this machine the loss.

    \b
    JSON: {"step", "samples", "loss", "accuracy", "perplexity", "mean_absolute_error",
        "answers", "classes", "confusion"}; null where it does not apply
    step: for a charter, that of its release
    answers: one a sample, or a token
    classes: their names; empty if they are numbers
    confusion: with --confusion, a row for each class, with how often it was taken for each
    """
    from p2pnet.client.training.data_sources import TrainingData

    data = TrainingData(ref)
    with common.connect() as client:
        found = client.network(name).evaluate(data)
    if confusion and not found["confusion"]:
        raise UsageError(f"{name} does not tell up to 1,000 classes: leave out --confusion")
    figures = ("loss", "accuracy", "perplexity", "mean_absolute_error")
    said = [f"{it.replace('_', ' ')} {found[it]:.4f}" for it in figures if found[it] is not None]
    step = f"after step {found['step']}, " if found["step"] else ""  # an imported model has none
    where = f"{step}on {found['samples']} samples"
    lines = [f"{name} {where}: {', '.join(said)}"]
    if confusion:
        count = len(found["confusion"])
        names = [*found["classes"], *map(str, range(len(found["classes"]), count))]
        shown = _table if count <= WIDE else _mistakes
        lines += shown(found["confusion"], names)
    common.print(found if confusion else found | {"confusion": None}, lines)


def _table(counts: Sequence[Sequence[int]], names: Sequence[str]) -> Iterator[str]:
    width = max(len(str(it)) for it in (*names, *(count for row in counts for count in row))) + 2
    yield "Rows: what it is; columns: what the network says"
    yield "".join(f"{it:>{width}}" for it in ("", *names))
    for its_name, row in zip(names, counts, strict=True):
        yield "".join(f"{it:>{width}}" for it in (its_name, *row))


def _mistakes(counts: Sequence[Sequence[int]], names: Sequence[str]) -> Iterator[str]:
    pairs = [
        (count, right, said)
        for right, row in enumerate(counts)
        for said, count in enumerate(row)
        if count and right != said
    ]
    yield f"The most frequent mistakes of {len(pairs)} kinds:"
    for count, right, said in sorted(pairs, key=lambda it: -it[0])[:PAIRS_SHOWN]:
        yield f"  {count} times {names[right]} was taken for {names[said]}"
