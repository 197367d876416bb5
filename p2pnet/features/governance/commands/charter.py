"""The commands `p2pnet charter`, `propose`, `proposals`, `sign`, `object` and `fork`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

import click

from p2pnet.base.units import parse_duration
from p2pnet.cli.networks import AccessLists, access_options
from p2pnet.cli.options import (
    AnyPath,
    CommandGroup,
    CommonOptions,
    Integer,
    Parsed,
    client_options,
    data_dir_option,
    json_option,
)
from p2pnet.cli.output import show_key
from p2pnet.errors import NotFoundError, UsageError

charter_option = click.option(
    "--charter", "charter_id", default="", metavar="ID",
    help="Default: the charter that you last created, signed, forked to or showed.",
)  # fmt: skip
why_option = click.option(
    "--why", default="", metavar="TEXT", help="A public reason, up to 200 characters."
)


@click.group(cls=CommandGroup)
def charter() -> None:
    """Govern a model: m of n governors must sign each decision (docs/governance.md).

    KEY is a governor's public key, as `p2pnet charter key` prints it.
    """


@charter.command()
@data_dir_option
@json_option
def key(data_dir: Path, as_json: bool) -> None:
    """Show your public key as a governor; creates the key if it is missing.

    The same key signs the networks that you submit. JSON: {"governor", "file"}.
    """
    show_key(data_dir / "owner", "governor", as_json)


@charter.command()
@click.argument("name")
@click.option(
    "--governor", "governors", multiple=True, required=True, metavar="KEY",
    help="A governor's public key; repeatable, up to 16.",
)  # fmt: skip
@click.option("--threshold", type=Integer(1), required=True, help="How many governors must sign.")
@access_options
@why_option
@client_options
def new(
    name: str,
    governors: tuple[str, ...],
    threshold: int,
    access: AccessLists,
    why: str,
    common: CommonOptions,
) -> None:
    """Create a charter. It takes effect once enough governors have signed it.

    JSON: one item of `proposals`.
    """
    with common.connect() as client:
        row = client.new_charter(name, governors, threshold, access=access, why=why)
    lines = [f"Charter {row['charter']}", *_proposal_text(row)]
    if row["changes"]["train"]["would_be"] == "anyone":
        lines += [
            "Anyone in the swarm may train its model on any data, and so ruin it. `p2pnet propose "
            "--train owner` leaves training to the governors, `--train-on DATA` fixes the data."
        ]
    if row["missing"]:
        lines += [f"Other governors: p2pnet sign {row['id']} --charter {row['charter']}"]
    common.print(row, lines)


@charter.command()
@click.argument("charter_id", metavar="[ID]", default="")
@click.option(
    "--release-key", "only_key", is_flag=True,
    help="Print only the key that signs exported releases, as PEM.",
)  # fmt: skip
@client_options
def show(charter_id: str, only_key: bool, common: CommonOptions) -> None:
    """Show a charter's current terms, and make it the default for other commands.

    JSON: {"id", "name", "decision", "proposed_at_ms", "proposer", "why", "signatures", "governors",
    "threshold", "train", "infer", "export", "datasets", "release", "networks", "owners",
    "release_key", "contradiction"}. `contradiction` is a signed decision that conflicts with this
    one, or null.
    """
    from p2pnet.features.governance.charters import WORDS

    with common.connect() as client:
        if charter_id:
            client.choose_charter(charter_id)
        if only_key:
            click.echo(client.release_key(), nl=False)
            return
        row = client.charter()
    lines = [
        f"{row['name']}  {row['id']}",
        f"  decided    {_decision(row)}",
        f"  governors  {row['threshold']} of {len(row['governors'])} must sign",
        *(f"             {governor}" for governor in row["governors"]),
    ]
    for what in ("train", "infer", "export", "datasets", "release", "networks"):
        lines += [f"  {WORDS.get(what, what)}: {_term(what, row[what])}"]
    if clash := row["contradiction"]:
        lines += [
            f"Governors have also signed {_decision(clash)}, which contradicts this. Ask them: a "
            "key may be stolen."
        ]
    common.print(row, lines)


@charter.command()
@charter_option
@client_options
def history(charter_id: str, common: CommonOptions) -> None:
    """Show all decisions, including those before a fork.

    JSON: a list of {"name", "decision", "proposed_at_ms", "proposer", "why", "signatures",
    "changes"}. `changes` has {"is", "would_be"} for each changed term.
    """
    with common.connect() as client:
        rows = client.charter_history(charter_id)
    lines = (
        line
        for row in rows
        for line in (f"{row['name']}: {_decision(row)}", *_changes_text(row["changes"]))
    )
    common.print(rows, lines)


@click.command()
@click.option("--release", type=Integer(1), metavar="STEP",
              help="Release the weights of this step under the charter's id.")  # fmt: skip
@click.option("--of", default="", metavar="NETWORK",
              help="The network for --release and --train-on. Default: as last time.")  # fmt: skip
@click.option("--as", "name", default="", metavar="NAME",
              help="With --release: its name. Default: NETWORK-STEP.")  # fmt: skip
@click.option("--allow", multiple=True, metavar="PEER",
              help="With --release: only this peer may orchestrate it; repeatable. Default: as for "
              "NETWORK.")  # fmt: skip
@click.option("--add-governor", "add_governors", multiple=True, metavar="KEY", help="Repeatable.")
@click.option(
    "--remove-governor", "remove_governors", multiple=True, metavar="KEY", help="Repeatable."
)
@click.option("--threshold", type=Integer(1), help="How many governors must sign from now on.")
@click.option("--train-on", multiple=True, metavar="DATA",
              help="Allow training only on this data, replacing the old list; repeatable. A "
              "registered dataset, or as for `train --data`.")  # fmt: skip
@click.option("--train-on-any", "any_data", is_flag=True, help="Allow training on any data again.")
@click.option("--host", multiple=True, metavar="NETWORK",
              help="Have volunteers host this network, too; repeatable.")  # fmt: skip
@click.option("--drop", multiple=True, metavar="NETWORK", help="Stop hosting it; repeatable.")
@click.option(
    "--release-key", type=AnyPath(dir_okay=False, exists=True, path_type=Path),
    metavar="FILE", help="The public P-256 key, as PEM, that signs exported releases.",
)  # fmt: skip
@access_options
@why_option
@click.option("--for", "lapses_in_s", type=Parsed("duration", parse_duration), default="14d",
              show_default=True, metavar="DURATION", help="Time to expiry, up to 90d.")  # fmt: skip
@charter_option
@client_options
def propose(
    train_on: tuple[str, ...],
    any_data: bool,
    access: AccessLists,
    charter_id: str,
    common: CommonOptions,
    **changes: Any,
) -> None:
    """Propose a change to a charter, and sign it.

    It takes effect once enough governors have signed it. A change of governors needs a quorum of
    both the old and the new ones. JSON: one item of `proposals`.
    """
    if train_on and any_data:
        raise UsageError("--train-on-any allows all data: use either it or --train-on")
    datasets = train_on if train_on or any_data else None
    with common.connect() as client:
        row = client.propose(charter_id, access=access, train_on=datasets, **changes)
    common.print(row, _proposal_text(row))


@charter.command()
@click.argument("path", metavar="[FILE|DIRECTORY]", required=False,
                type=AnyPath(exists=True, path_type=Path))  # fmt: skip
@click.option("--step", type=Integer(1), help="An earlier release's step. Default: the latest.")
@charter_option
@client_options
def verify(path: Path | None, step: int | None, charter_id: str, common: CommonOptions) -> None:
    """Verify weights against the digest that the governors signed.

    FILE (.safetensors) or DIRECTORY is the output of `p2pnet export CHARTER`. By default, the
    weights in the swarm are verified. Exits with 1 if they differ.

    JSON: the release, {"name", "network_id", "step", "of", "model_digest"}.
    """
    with common.connect() as client:
        release = client.verify_release(path or "", charter_id, step=step)
    common.print(release, f"{path or 'The swarm'} has what the governors signed: {_plain(release)}")


@charter.command()
@click.argument("name")
@charter_option
@client_options
def apply(name: str, charter_id: str, common: CommonOptions) -> None:
    """Permanently hand control of your network's access to the governors.

    Later decisions reach its hosts automatically. If one did not, anyone can run this again. JSON:
    {"train", "infer", "export"}.
    """
    from p2pnet.features.governance.charters import WORDS

    with common.connect() as client:
        access = client.apply_charter(name, charter_id)
    common.print(access, (f"{WORDS[use]}: {_term(use, who)}" for use, who in access.items()))


@click.command()
@charter_option
@click.option("--all", "whole", is_flag=True, help="Include proposals that are closed.")
@client_options
def proposals(charter_id: str, whole: bool, common: CommonOptions) -> None:
    """Show the open proposals, each with the current and the proposed terms.

    JSON: a list of {"id", "charter", "name", "decision", "stage", "proposed_at_ms", "lapses_at_ms",
    "proposer", "why", "signatures", "missing", "objections", "changes"}. `stage` is open, decided,
    rejected, overtaken or lapsed. `missing` describes the signatures that are still needed.
    `objections` has each objecting governor's reason.
    """
    with common.connect() as client:
        rows = client.proposals(charter_id, closed=whole)
        if rows:
            lines = [f"{rows[0]['name']}  {rows[0]['charter']}"]
        else:
            lines = ["There is nothing to decide."]
            with suppress(NotFoundError):  # its first version has expired
                holds = client.charter(charter_id)
                lines.insert(0, f"{holds['name']}  {holds['id']}")
    common.print(rows, chain(lines, *map(_proposal_text, rows)))


@click.command()
@click.argument("proposal", metavar="ID")
@charter_option
@client_options
def sign(proposal: str, charter_id: str, common: CommonOptions) -> None:
    """Sign a proposal, as a governor. A signature cannot be withdrawn.

    A release's weights are downloaded and verified first. JSON: one item of `proposals`.
    """
    with common.connect() as client:
        row = client.sign(proposal, charter_id)
        client.choose_charter(row["charter"])
    common.print(row, _proposal_text(row))


@click.command("object")
@click.argument("proposal", metavar="ID")
@click.option("--why", required=True, metavar="TEXT", help="Up to 200 characters.")
@charter_option
@client_options
def object_(proposal: str, why: str, charter_id: str, common: CommonOptions) -> None:
    """Object to a proposal, as a governor.

    It is rejected once too few governors remain to reach the threshold. JSON: one item of
    `proposals`.
    """
    with common.connect() as client:
        row = client.object_to(proposal, why, charter_id)
    common.print(row, _proposal_text(row))


@click.command()
@click.argument("name")
@click.option("--of", default="", metavar="NETWORK", help="Default: the one that was trained for "
              "the last release.")  # fmt: skip
@click.option("--step", type=Integer(1), help="Start from this commit. Default: the latest.")
@charter_option
@client_options
def fork(name: str, of: str, step: int | None, charter_id: str, common: CommonOptions) -> None:
    """Copy a model and continue it under a charter of your own.

    NAME names both the new network and the new charter, which keeps the old one's history and
    credits. Anyone who may export a network can fork it without approval. The new charter becomes
    the default for other commands.

    JSON: {"charter", "network_id", "name", "step", "forked_from"}.
    """
    with common.connect() as client:
        row = client.fork(name, charter_id, of=of, step=step)
    lines = [
        f"{name} ({row['network_id']}) continues from step {row['step']}, under your charter "
        f"{row['charter']}.",
        "`proposals`, `propose` and `sign` now default to that charter. `p2pnet charter show "
        f"{row['forked_from']}` returns to the one that you forked.",
    ]
    common.print(row, lines)


def _proposal_text(row: dict[str, Any]) -> Iterator[str]:
    until = f", until {_date(row['lapses_at_ms'])}" if row["stage"] == "open" else ""
    yield f"{row['id']}  {row['stage']}{until}{': ' if row['why'] else ''}{row['why']}"
    yield from _changes_text(row["changes"])
    if row["missing"]:
        yield f"    {row['missing']}"
    for governor, why in row["objections"].items():
        yield f"    {governor} objects: {why}"


def _changes_text(changes: dict[str, Any]) -> Iterator[str]:
    from p2pnet.features.governance.charters import WORDS

    for what, change in changes.items():
        is_, would_be = change["is"], change["would_be"]
        if isinstance(is_, list) and isinstance(would_be, list):
            for sign, some, others in (("-", is_, would_be), ("+", would_be, is_)):
                for item in some:
                    if item not in others:
                        yield f"    {WORDS.get(what, what)} {sign} {item}"
        else:
            yield f"    {WORDS.get(what, what)}: {_plain(is_)} -> {_plain(would_be)}"


def _term(what: str, value: Any) -> str:
    """Formats one term of a charter for people."""
    if what in ("train", "infer", "export") and value != "anyone":
        return ", ".join(["the governors", *([] if value == "owner" else value)])
    return "any data" if what == "datasets" and not value else _plain(value)


def _plain(value: Any) -> str:
    if isinstance(value, dict):  # a release
        return f"{value['name']} ({value['network_id']}), model digest {value['model_digest']}"
    if isinstance(value, list):
        return ", ".join(value) or "none"
    return "none" if value is None else str(value)


def _decision(row: dict[str, Any]) -> str:
    why = f": {row['why']}" if row["why"] else ""
    return f"{row['decision'][:8]} of {_date(row['proposed_at_ms'])}{why}"


def _date(at_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(at_ms / 1000))
