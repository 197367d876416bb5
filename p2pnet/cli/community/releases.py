"""The commands `p2pnet releases` and `prune`, and what governors see before they sign a release."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

import click

from p2pnet.base.clock import date_text
from p2pnet.base.text import listed, printable
from p2pnet.cli.community.charter import charter_option
from p2pnet.cli.node.leave import confirm, yes_option
from p2pnet.cli.options import Command, CommonOptions, client_options
from p2pnet.community.charters.charter_text import score_text

T = TypeVar("T")

CONTRIBUTORS_SHOWN = 5


@click.command(cls=Command, example="releases")
@click.argument("name", default="")
@client_options
def releases(name: str, common: CommonOptions) -> None:
    """List a community's releases. NAME@v3 names the third wherever a model is named.

    NAME is the community's name or a charter's id; by default yours. With @v3, only that release
    is listed.

    \b
    JSON: a list, the oldest first, of
    number, current: `propose --release v2` makes an earlier one current again
    network, step: the commit that it was made from
    name, digest: its own network, and its model digest
    date, proposed_at_ms, why: of its first proposal; date is in ISO 8601
    score: {"loss", "accuracy"} on its job's validation data, or null; after grpo also
        "reward", and "evaluate": the {"data", "reward", "reply_length"} with which a governor
        reproduces it; null, and "earlier_rules" is true, if today's rewards score differently
    comparison: of its replies with its predecessor's, or null: {"against", "new", "earlier",
        "ordinary", "drift", "worse"} as for `evaluate --against`, without "total", and "text"
    data: what that network's jobs trained on, each {"id", "name"}; either may be null
    contributors: {"peer_id", "name", "steps", "samples", "replays"}, the most work first
    verification: {"method", "unverified_updates", "text"} for that network's training, or null if
        unknown. method: all (of volunteers' updates were replayed), registered (such machines
        were sampled), auto (all were sampled; the count is null) or trusted (no volunteers)
    pruned: whether its weights are deleted; null if no online peer knows
    """
    with common.connect() as client:
        rows = client.releases(name)
    lines = [line for row in rows for line in _release_text(row)]
    common.print(rows, lines or "There is no release yet: see `p2pnet propose --release`.")


def _release_text(row: Mapping[str, Any]) -> Iterator[str]:
    from p2pnet.base.keys import short

    note = {True: "  (pruned)", None: "  (no online peer has it)", False: ""}[row["pruned"]]
    score = score_text(row["score"]) if row["score"] else "no score"
    yield (
        f"v{row['number']}  {date_text(row['proposed_at_ms'])}  {row['network']} after step "
        f"{row['step']}, {score}{'  (current)' if row['current'] else ''}{note}"
    )
    if row["why"]:
        yield f"    {row['why']}"
    if row["comparison"]:
        yield f"    {row['comparison']['text']}"
    if row["data"]:
        yield f"    data: {', '.join(each['name'] or each['id'] for each in row['data'])}"
    if names := [each["name"] or short(each["peer_id"]) for each in row["contributors"]]:
        yield f"    contributors: {listed(names, CONTRIBUTORS_SHOWN)}"
    if row["verification"]:
        yield f"    verification: {row['verification']['text']}"
    if options := (row["score"] or {}).get("evaluate"):
        words = [
            row["name"],
            "--data",
            options["data"],
            f"--reply-length={options['reply_length']}",
        ]
        words += [f"--reward={term}" for term in options["reward"]]
        yield f"    a governor can reproduce it: p2pnet evaluate {shlex.join(words)}"
    yield f"    digest: {row['digest']}"


@click.command(cls=Command, example="prune v1")
@click.argument("numbers", metavar="[vNUMBER]...", nargs=-1)
@click.option(
    "--withdrawn", is_flag=True,
    help="Delete the releases, adapters and other networks that have learned withdrawn data.",
)  # fmt: skip
@click.option("--dry-run", is_flag=True, help="With --withdrawn, only list them.")
@yes_option
@charter_option
@client_options
def prune(
    numbers: tuple[str, ...],
    withdrawn: bool,
    dry_run: bool,
    yes: bool,
    charter_id: str,
    common: CommonOptions,
) -> None:
    """Delete the weights of superseded releases, permanently.

    Only the governor who proposed a release can. It keeps its number, and weights that another
    network shares stay on disk. Without numbers, this deletes the releases that you have made in a
    community but that no proposal can decide any more.

    --withdrawn lists the weights and asks first; names limit it to those. The current release
    stays until another replaces it.

    JSON: a list of {"number", "name"}; number is null for anything but a decided release. With
    --withdrawn each also has "stays": why it is not deleted, or null.
    """
    with common.connect() as client:
        if withdrawn:
            rows = client.prune(numbers, charter_id, withdrawn=True, dry_run=dry_run or not yes)
            names = [row["name"] for row in rows]
            if not (yes or dry_run) and any(not row["stays"] for row in rows):
                click.echo("\n".join(map(printable, _withdrawn_text(rows, "will be"))), err=True)
                confirm("Delete them for good?", "nothing was deleted")
                rows = client.prune(names, charter_id, withdrawn=True)
            common.print(rows, _withdrawn_text(rows, "would be" if dry_run else "is"))
            return
        rows = client.prune(numbers, charter_id, dry_run=dry_run)
    lines = [
        f"v{row['number']} ({row['name']}) is pruned."
        if row["number"]
        else f"{row['name']}, which was never decided, is deleted."
        for row in rows
    ]
    common.print(rows, lines or "There is nothing to delete: name superseded releases, such as v1.")


def _withdrawn_text(rows: Sequence[Mapping[str, Any]], verb: str) -> Iterator[str]:
    from p2pnet.community.releases.withdrawn_weights import BEYOND_REACH, MEMBERS_FOLLOW

    if not rows:
        yield "None of the community's weights have learned data that was withdrawn."
    for row in rows:
        title = f"v{row['number']} ({row['name']})" if row["number"] else row["name"]
        yield f"{title} stays: {row['stays']}." if row["stays"] else f"{title} {verb} deleted."
    if verb == "is" and any(not row["stays"] for row in rows):
        yield MEMBERS_FOLLOW
    if rows:
        yield BEYOND_REACH


def comparison_options(command: Callable[..., T]) -> Callable[..., T]:
    """Adds --validate and --no-compare."""
    command = click.option(
        "--compare/--no-compare", default=True,
        help="Compare a new release with the current one, and stop if it is clearly worse or "
        "the comparison fails. --no-compare releases it anyway.",
    )(command)  # fmt: skip
    return click.option(
        "--validate", "validation", multiple=True, metavar="DATA",
        help="The held-out data on which a new release is compared with the current one; "
        "repeatable. Default: the validation data of the job that trained it.",
    )(command)  # fmt: skip


def show_comparison(row: Mapping[str, Any]) -> None:
    """Prints a release's comparison on stderr."""
    click.echo("\n".join(map(printable, _comparison_text(row))), err=True)


def _comparison_text(row: Mapping[str, Any]) -> Iterator[str]:
    from p2pnet.community.releases.release_verdict import warnings_of
    from p2pnet.training.quality.comparison_text import comparison_lines

    if row["samples"]:
        yield f"On {row['data']} ({row['samples']} samples):"
    for key, role in (("candidate", "proposed"), ("current", "current "), ("base", "base    ")):
        if row[key] and row["samples"]:
            yield f"    {role}  {score_text(row[key], 6)}  {row[key]['name']}"
    if row["replies"]:
        yield from comparison_lines(row["replies"])
    for warning in warnings_of(row):
        yield f"warning: {warning}"
