"""The commands `p2pnet charter` and `fork`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from p2pnet.cli.community.community import invitation_text
from p2pnet.cli.networks import AccessLists, access_options
from p2pnet.cli.options import (
    AnyPath,
    Command,
    CommandGroup,
    CommonOptions,
    Integer,
    client_options,
    data_dir_option,
    json_option,
)
from p2pnet.cli.output import print_result, show_key
from p2pnet.community.charters.charter_text import (
    changes_text,
    decision_text,
    key_text,
    migrated_text,
    proposal_text,
    term_text,
    terms_text,
    value_text,
)
from p2pnet.errors import UsageError

charter_option = click.option(
    "--charter", "charter_id", default="", metavar="ID",
    help="The charter to use. Default: the one that you last created, signed, forked to or showed.",
)  # fmt: skip
why_option = click.option(
    "--why", default="", metavar="TEXT", help="A public reason, up to 200 characters."
)


@click.group(cls=CommandGroup, example="charter show")
def charter() -> None:
    """Govern a model: m of n governors must sign each decision.

    KEY is a governor's public key, as `p2pnet charter key` prints it.
    """


@charter.command(example="charter key")
@data_dir_option
@json_option
def key(data_dir: Path, as_json: bool) -> None:
    """Show your public key as a governor; creates the key if it is missing.

    The same key signs the networks that you submit. JSON: {"governor", "file"}.
    """
    show_key(data_dir / "owner", "governor", as_json)


@charter.command(example="charter fingerprint")
@data_dir_option
@json_option
def fingerprint(data_dir: Path, as_json: bool) -> None:
    """Show the fingerprints of this machine and of you.

    Governors compare them before they add a trusted node or a governor. Read one out over a channel
    on which they recognize you. JSON: {"node", "governor"}, each with {"peer_id", "fingerprint"}.
    """
    from p2pnet.net import identity
    from p2pnet.records import member_keys

    try:
        node = identity.load(data_dir / "identity").peer_id
    except FileNotFoundError:
        raise UsageError(f"no node has run in {data_dir}: `p2pnet join LINK` starts one") from None
    user = identity.load_or_create(data_dir / "owner").peer_id
    row = {
        role: {"peer_id": peer_id, "fingerprint": member_keys.fingerprint(peer_id)}
        for role, peer_id in (("node", node), ("governor", user))
    }
    lines = (
        f"{label}  {row[role]['fingerprint']}  {row[role]['peer_id']}"
        for role, label in (
            ("node", "this machine, as a node"),
            ("governor", "you, as a governor     "),
        )
    )
    print_result(row, as_json, lines)


@charter.command(example="charter new club --governor KEY --threshold 1")
@click.argument("name")
@click.option(
    "--governor", "governors", multiple=True, required=True, metavar="KEY",
    help="A governor's public key; repeatable, up to 16.",
)  # fmt: skip
@click.option(
    "--threshold", type=Integer(1), required=True,
    help="How many governors must sign each decision.",
)  # fmt: skip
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
    lines = [f"Charter {row['charter']}", *proposal_text(row)]
    if row["changes"]["train"]["would_be"] == "anyone":
        lines += [
            "Anyone in the swarm may train its model on any data, and so ruin it. `p2pnet propose "
            "--train owner` leaves training to the governors, `--train-on DATA` fixes the data."
        ]
    if row["missing"]:
        lines += [f"Other governors: p2pnet sign {row['id']} --charter {row['charter']}"]
    common.print(row, lines)


@charter.command(example="charter show")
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
    "release_key", "contradiction", "warnings"}. `contradiction` is a signed decision that conflicts
    with this one, or null. `warnings` say if one lost key or machine would stop it. A community
    also has "trusted", "private", "check", "verifiers", "sample_registered", "weights",
    "member_data_bytes", and "names" by key.
    """
    with common.connect() as client:
        if charter_id:
            client.choose_charter(charter_id)
        if only_key:
            click.echo(client.release_key(), nl=False)
            return
        row = client.charter()
    names = row.get("names", {})
    lines = [
        f"{row['name']}  {row['id']}",
        f"  decided    {decision_text(row)}",
        f"  governors  {row['threshold']} of {len(row['governors'])} must sign",
        *(f"             {key_text(governor, names)}" for governor in row["governors"]),
    ]
    lines += [f"  trusted    {key_text(node, names)}" for node in row.get("trusted", ())]
    lines += [f"  {line}" for line in terms_text(row)]
    lines += row["warnings"]
    if clash := row["contradiction"]:
        lines += [
            f"Governors have also signed {decision_text(clash)}, which contradicts this. Ask "
            "them: a key may be stolen."
        ]
    common.print(row, lines)


@charter.command(example="charter history")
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
        for line in (
            f"{row['name']}: {decision_text(row)}",
            *changes_text(row["changes"], row.get("names")),
        )
    )
    common.print(rows, lines)


@charter.command(example="charter verify")
@click.argument("path", metavar="[FILE|DIRECTORY]", required=False,
                type=AnyPath(exists=True, path_type=Path))  # fmt: skip
@click.option(
    "--release", "--step", "step", metavar="vN|STEP",
    help="The release to verify against, by its number or step. Default: the current one.",
)  # fmt: skip
@charter_option
@client_options
def verify(path: Path | None, step: str | None, charter_id: str, common: CommonOptions) -> None:
    """Verify weights against the digest that the governors signed.

    FILE (.safetensors) or DIRECTORY is the output of `p2pnet export CHARTER`. By default, the
    weights in the swarm are verified. Exits with 1 if they differ.

    JSON: the release, {"name", "network_id", "step", "of", "model_digest"}.
    """
    with common.connect() as client:
        release = client.verify_release(path or "", charter_id, step=step)
    common.print(
        release, f"{path or 'The swarm'} has what the governors signed: {value_text(release)}"
    )


@charter.command(example="charter apply digits")
@click.argument("name")
@charter_option
@client_options
def apply(name: str, charter_id: str, common: CommonOptions) -> None:
    """Permanently hand control of your network's access to the governors.

    Later decisions reach its hosts automatically. If one did not, anyone can run this again. JSON:
    {"train", "infer", "export"}.
    """
    from p2pnet.community.charters.charters import WORDS

    with common.connect() as client:
        access = client.apply_charter(name, charter_id)
    common.print(access, (f"{WORDS[use]}: {term_text(use, who)}" for use, who in access.items()))


@charter.command(example="charter migrate")
@click.option(
    "--accept-loss", is_flag=True,
    help="Finish without what is missing, if the former trusted nodes are gone for good.",
)  # fmt: skip
@client_options
def migrate(accept_loss: bool, common: CommonOptions) -> None:
    """Finish moving your community to its trusted nodes, as a governor.

    The last signature under a change of trusted nodes runs this. Run it again if that was
    interrupted, or when a former trusted node returns with what no other had. It exits with 1 while
    networks, datasets, seats or bans are missing.

    JSON: a list of {"name", "predecessor", "network_id", "step", "resumed"}. With --accept-loss,
    `network_id` is null if no online node has the weights. `resumed` says whether this call
    restarted a job.
    """
    with common.connect() as client:
        rows = client.migrate(accept_loss=accept_loss)
    common.print(rows, migrated_text(rows), "No network has to move.")


@click.command(cls=Command, example="fork my-atlas")
@click.argument("name")
@click.option(
    "--of", default="", metavar="NETWORK",
    help="The network to copy. Default: the one that was trained for the last release.",
)  # fmt: skip
@click.option("--step", type=Integer(1), help="Start from this commit. Default: the latest.")
@click.option(
    "--private/--public", default=True, show_default=True,
    help="For the fork of a community: whom it admits, as in `community create`.",
)  # fmt: skip
@charter_option
@client_options
def fork(name: str, charter_id: str, common: CommonOptions, **options: Any) -> None:
    """Copy a model and continue it under a charter of your own.

    NAME names both the new network and the new charter, which keeps the old one's history and
    credits. Anyone who may export a network can fork it without approval. The new charter becomes
    the default for other commands.

    Only a public community can be forked. Its fork is a new community, NAME, with this node as its
    trusted node. The node leaves the original, and the network keeps its name.

    JSON: {"charter", "network_id", "name", "step", "forked_from"}; for a community also
    "community", its name, and the keys of `invite`.
    """
    with common.connect() as client:
        row = client.fork(name, charter_id, **options)
    if "link" in row:
        lines = [
            f"This node has left the original for your community {name} ({row['charter']}), "
            f"in which {row['name']} continues from step {row['step']}.",
            *invitation_text(row | {"name": name}),
        ]
        common.print(row, lines)
        return
    lines = [
        f"{name} ({row['network_id']}) continues from step {row['step']}, under your charter "
        f"{row['charter']}.",
        "`proposals`, `propose` and `sign` now default to that charter. `p2pnet charter show "
        f"{row['forked_from']}` returns to the one that you forked.",
    ]
    common.print(row, lines)
