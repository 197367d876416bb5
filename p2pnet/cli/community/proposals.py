"""The commands `p2pnet propose`, `proposals`, `sign` and `object`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import click

from p2pnet.base.text import printable
from p2pnet.base.units import parse_duration, parse_size
from p2pnet.cli import still_working
from p2pnet.cli.community.charter import charter_option, why_option
from p2pnet.cli.community.releases import comparison_options, show_comparison
from p2pnet.cli.fingerprints import confirmed, fingerprint_option, is_interactive
from p2pnet.cli.networks import AccessLists, access_options
from p2pnet.cli.options import (
    PEER,
    AnyPath,
    Command,
    CommonOptions,
    Integer,
    Parsed,
    SectionedCommand,
    client_options,
)
from p2pnet.community.charters.charter_text import (
    proposal_text,
)
from p2pnet.errors import NotFoundError, UsageError, WorseReleaseError


def _parse_step(text: str) -> int | str:
    from p2pnet.records.release_numbers import number_in

    if text in ("best", "latest") or number_in(text):
        return text
    if not (text.isdecimal() and 0 < int(text) < 2**63):
        raise UsageError(
            f"{text[:40]!r} is neither a step from 1 on nor `latest` or `best`, nor a number from "
            "`p2pnet releases` such as v2"
        )
    return int(text)


_compare_only_option = click.option(
    "--compare-only", is_flag=True,
    help="Compare a new release with the current one, and sign nothing.",
)  # fmt: skip


def _compare_only(common: CommonOptions, compare: bool, call: Callable[..., object]) -> None:
    row = call(compare=compare and show_comparison, compare_only=True)
    common.print(row, "Nothing was signed: to sign, omit --compare-only.")


def _can_ask(common: CommonOptions) -> bool:
    return is_interactive() and not common.as_json


def _confirm_displacing(titles: Sequence[str], verb: str) -> None:
    question = f"If this is decided, {' and '.join(titles)} must be proposed again. {verb} it?"
    if titles and not still_working.confirm(question):
        raise UsageError("nothing was signed: `p2pnet proposals` shows what is open")


_PROPOSE_SECTIONS = {
    "Releases": "--release --of --as --compare --compare-only --validate --allow --release-key",
    "Training data": "--add-data --remove-data --member-data --train-on --train-on-any",
    "Trusted nodes and governors": (
        "--add-trusted --remove-trusted --add-governor --remove-governor --fingerprint --threshold"
    ),
    "Verification": "--check --verifiers --sample-registered",
    "Hosting and access": "--private --host --drop --train --infer --export",
    "The proposal": "--why --for --charter",
}


@click.command(
    cls=SectionedCommand, sections=_PROPOSE_SECTIONS, example="propose --release latest --of tuned"
)
@click.option("--release", type=Parsed("step", _parse_step), metavar="STEP|best|latest|vN",
              help="Release the weights of this step or of the best validation score (without "
              "one, the latest), or roll back to a release.")  # fmt: skip
@comparison_options
@_compare_only_option
@click.option("--of", default="", metavar="NETWORK",
              help="The network for --release and --train-on. Default: as last time.")  # fmt: skip
@click.option(
    "--as", "name", default="", metavar="NAME",
    help="With --release: the name of the released network. Default: NETWORK-STEP.",
)  # fmt: skip
@click.option(
    "--allow", multiple=True, type=PEER, metavar="PEER",
    help="With --release: allow only this peer to orchestrate the release; repeatable. Default: "
    "the peers that may orchestrate the trained network.",
)  # fmt: skip
@click.option(
    "--add-trusted", multiple=True, metavar="NODE",
    help="Make this member a trusted node, by its machine's name or peer id; repeatable.",
)  # fmt: skip
@click.option(
    "--remove-trusted", multiple=True, metavar="NODE",
    help="Stop trusting this node, given by its machine's name or peer id; repeatable.",
)  # fmt: skip
@click.option(
    "--add-governor", "add_governors", multiple=True, metavar="WHO",
    help="Add a governor, by their public key or, in a community, by their machine's name or peer "
    "id; repeatable.",
)  # fmt: skip
@click.option(
    "--remove-governor", "remove_governors", multiple=True, metavar="WHO",
    help="Remove a governor, by their public key or, in a community, by their machine's name or "
    "peer id; repeatable.",
)  # fmt: skip
@fingerprint_option
@click.option(
    "--check", type=click.Choice(["all", "auto"]),
    help="Verify every update of an untrusted member (all), or a random sample (auto).",
)  # fmt: skip
@click.option("--verifiers", type=Integer(1, 3),
              help="How many other members must reproduce an update.")  # fmt: skip
@click.option(
    "--sample-registered", type=click.BOOL, metavar="yes|no",
    help="Whether to verify only a sample of the updates of machines from `invite --registered`.",
)  # fmt: skip
@click.option("--threshold", type=Integer(1), help="How many governors must sign from now on.")
@click.option(
    "--train-on", multiple=True, metavar="DATA",
    help="Allow training only on this registered dataset, file or hub dataset; repeatable. It "
    "replaces the list of allowed data.",
)  # fmt: skip
@click.option("--train-on-any", "any_data", is_flag=True, help="Allow training on any data again.")
@click.option(
    "--add-data", multiple=True, metavar="DATASET",
    help="Add a registered dataset to the community's training mix, or change its weight with "
    "'NAME#weight=2'; repeatable. 'NAME#without=2,5' leaves out the examples that `data read` "
    "numbers so, also from that member's later data. 'NAME#without=none' puts all back, and "
    "'NAME#without=only:2' all others.",
)  # fmt: skip
@click.option(
    "--remove-data", multiple=True, metavar="DATASET",
    help="Remove a dataset from the community's training mix, or from your open proposal; "
    "repeatable.",
)  # fmt: skip
@click.option(
    "--member-data", "member_data_bytes", type=Parsed("size", parse_size), metavar="SIZE",
    help="How much data each member may register outside the training mix, such as 100MiB.",
)  # fmt: skip
@click.option(
    "--private", is_flag=True,
    help="Make a public community private, for good. Its present members get seats, also those "
    "that are off, and new machines need a link from a governor's `invite`.",
)  # fmt: skip
@click.option("--host", multiple=True, metavar="NETWORK",
              help="Have volunteers host this network, too; repeatable.")  # fmt: skip
@click.option(
    "--drop", multiple=True, metavar="NETWORK",
    help="Have volunteers stop hosting this network; repeatable.",
)  # fmt: skip
@click.option(
    "--release-key", type=AnyPath(dir_okay=False, exists=True, path_type=Path),
    metavar="FILE", help="The public P-256 key, as PEM, that signs exported releases.",
)  # fmt: skip
@access_options
@why_option
@click.option(
    "--for", "lapses_in_s", type=Parsed("duration", parse_duration), default="14d",
    show_default=True, metavar="DURATION",
    help="How long the proposal stays open for signatures, up to 90d.",
)  # fmt: skip
@charter_option
@client_options
def propose(
    train_on: tuple[str, ...],
    any_data: bool,
    access: AccessLists,
    fingerprints: tuple[str, ...],
    compare: bool,
    compare_only: bool,
    charter_id: str,
    common: CommonOptions,
    **changes: Any,
) -> None:
    """Propose and sign a release, new data or another charter change.

    It takes effect once enough governors have signed it. A change of governors needs a quorum of
    both the old and the new ones. Other trusted nodes continue every network from its last commit,
    even if most former ones are gone.

    A release that is clearly worse, or cannot be compared, needs --no-compare: otherwise a terminal
    asks, and a script gets exit code 1.

    JSON: one item of `proposals`. With a release also `release_number`, and `comparison`: null or
    {"data", "samples", "candidate", "current", "base", "best", "worse", "worse_than", "problem",
    "step", "replies", "clearly_worse", "loss_rises_clearly", "stops_chatting"}. `replies` is as for
    `evaluate --against`, or null unless the model chats. A task has it too, with the further counts
    `held_out`: right whole replies on held-out rows. `candidate`, `current`, `base` (a first
    release's base model) and `best` (a better commit of its job) are null or {"name", "step",
    "loss", "accuracy"}, after grpo with "reward". `worse_than` lists those that beat the candidate,
    perhaps by chance. `worse` is whether `current` does, or null if that is unknown; `problem` then
    says why. `clearly_worse` has a sentence for each reason that stops the release. With
    --compare-only: {"name", "step", "release_number", "comparison"}.
    """
    if train_on and any_data:
        raise UsageError("--train-on-any allows all data: use either it or --train-on")
    datasets = train_on if train_on or any_data else None

    def act(given: Sequence[str]) -> dict[str, Any]:
        send = partial(
            client.propose, charter_id, access=access, train_on=datasets, fingerprints=given
        )
        try:
            return dict(send(compare=compare and show_comparison, **changes))
        except WorseReleaseError as worse:
            if not _can_ask(common):
                raise
            if not still_working.confirm("Propose and sign it anyway?"):
                is_new = not str(changes["release"]).startswith("v")
                advice = ": `p2pnet prune` deletes the release that was made" if is_new else ""
                raise UsageError(f"nothing was signed{advice}") from None
            if changes["release"] in ("best", "latest"):  # training may have gone on
                changes["release"] = worse.comparison["step"] or "latest"
            return dict(send(compare=False, **changes | {"validation": ()}))

    with common.connect() as client:
        if compare_only:
            _compare_only(common, compare, partial(client.propose, charter_id, **changes))
            return
        if _can_ask(common):
            others, me = client.proposals(charter_id), client.owner().peer_id
            if changes["add_data"] or changes["remove_data"]:
                others = [each for each in others if me not in each["accumulates_for"]]
            _confirm_displacing([each["title"] for each in others], "Propose")
        row = confirmed(act, fingerprints, as_json=common.as_json)
    common.print(row, proposal_text(row))


@click.command(cls=Command, example="proposals")
@charter_option
@click.option(
    "--all",
    "whole",
    is_flag=True,
    help="Include proposals that are closed, or part of a newer one.",
)
@client_options
def proposals(charter_id: str, whole: bool, common: CommonOptions) -> None:
    """Show the open proposals, each with the current and the proposed terms.

    JSON: a list of {"id", "charter", "name", "decision", "stage", "proposed_at_ms", "lapses_at_ms",
    "proposer", "why", "signatures", "missing", "objections", "changes", "warnings"}. `stage` is
    open, decided, rejected, withdrawn, overtaken or lapsed. `missing` describes the signatures that
    are still needed. `warnings` are as for `charter show`, about the terms that it changes.
    `objections` has each objecting governor's reason. In a community, `data` has the datasets that
    it adds, by id, as for `p2pnet data`; null if no trusted node has one. `names` has machine
    names by key. `migrates` says whether the networks must move; the last signer then gets
    `migrated`, as from `charter migrate`. `displaces` has the `title` of each proposal that must be
    made again if this one is decided. `accumulates_for` lists the governors whose next change of
    the mix will include it.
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
    common.print(rows, chain(lines, *map(proposal_text, rows)))


@click.command(cls=Command, example="sign 1c99a292")
@click.argument("proposal", metavar="[ID]", default="")
@fingerprint_option
@comparison_options
@_compare_only_option
@charter_option
@client_options
def sign(
    proposal: str,
    fingerprints: tuple[str, ...],
    validation: tuple[str, ...],
    compare: bool,
    compare_only: bool,
    charter_id: str,
    common: CommonOptions,
) -> None:
    """Sign a proposal, as a governor; by default the only open one.

    A release's weights are downloaded, verified and compared first. A community's new trusted nodes
    and governors must be confirmed by their fingerprints. JSON: as for `propose`.
    """

    def act(given: Sequence[str]) -> dict[str, Any]:
        send = partial(client.sign, proposal, charter_id, fingerprints=given)
        try:
            return dict(send(validation=validation, compare=compare and show_comparison))
        except WorseReleaseError:
            if not _can_ask(common):
                raise
            show()
            if not still_working.confirm("Sign it anyway?"):
                raise UsageError("nothing was signed: `p2pnet object` tells the others") from None
            return dict(client.sign(proposal, charter_id, fingerprints=given, compare=False))

    def chosen() -> dict[str, Any] | None:
        nonlocal proposal
        rows = client.proposals(charter_id, closed=True)
        rows = [
            row for row in rows if row["stage"] == "open" and row["decision"].startswith(proposal)
        ]
        if len(rows) != 1:
            return None
        proposal = rows[0]["decision"]  # what is shown is what gets signed
        return rows[0]

    def show() -> None:
        if row := chosen():
            click.echo("\n".join(map(printable, proposal_text(row))), err=True)

    with common.connect() as client:
        if compare_only:
            call = partial(client.sign, proposal, charter_id, validation=validation)
            _compare_only(common, compare, call)
            return
        if _can_ask(common) and (found := chosen()):
            _confirm_displacing(found["displaces"], "Sign")
        row = confirmed(act, fingerprints, as_json=common.as_json, before_asking=show)
        client.choose_charter(row["charter"])
    common.print(row, proposal_text(row))


@click.command("object", cls=Command, example='object 1c99a292 --why "its answers are worse"')
@click.argument("proposal", metavar="ID")
@click.option(
    "--why", required=True, metavar="TEXT",
    help="Why you object, in up to 200 characters.",
)  # fmt: skip
@charter_option
@client_options
def object_(proposal: str, why: str, charter_id: str, common: CommonOptions) -> None:
    """Object to a proposal, as a governor, or withdraw your own.

    This takes back your signature, for good. A proposal is withdrawn once its proposer objects, and
    rejected once too few governors remain to reach the threshold. JSON: one item of `proposals`.
    """
    with common.connect() as client:
        row = client.object_to(proposal, why, charter_id)
    common.print(row, proposal_text(row))
