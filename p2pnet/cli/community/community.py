"""The commands `p2pnet community` and `invite`, and how `join` introduces a community."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import click

from p2pnet.base.clock import date_text
from p2pnet.base.text import counted, printable
from p2pnet.base.units import parse_duration
from p2pnet.cli import still_working
from p2pnet.cli.community.invitations import (
    ask_as_governor,
    ban,
    governor_key,
    list_invitations,
    revoke_invitation,
)
from p2pnet.cli.community.leave import leave_community
from p2pnet.cli.dashboard.page import page
from p2pnet.cli.options import (
    Command,
    CommandGroup,
    CommonOptions,
    Integer,
    Parsed,
    client_options,
    query,
)
from p2pnet.platforms.firewall import firewall_advice

_dnsaddr_option = click.option(
    "--dnsaddr", multiple=True, metavar="NAME",
    help="Add a DNS name of yours to the link, which then outlives every machine in it. Prints the "
    "TXT records to publish.",
)  # fmt: skip
_NARROW_SCOPES = {
    "private": "The link's addresses are private, so they work only on this local network.",
    "loopback": "The link has only loopback addresses, which work only on this machine.",
}
_ROLES = {
    "trusted": "This machine is a trusted node: it orchestrates and hosts the community's "
    "networks, stores their logs, weights and data, and sees prompts.",
    "host": "This machine has a governor's credential: it hosts and trains the community's "
    "networks, and sees prompts.",
    "trainer": "This machine trains the community's networks when a trusted node asks, and its "
    "results are verified. It also routes and relays for peers.",
    "router": "This machine contributes no memory, so it only routes and relays for peers.",
}


@click.group(cls=CommandGroup, example="community create atlas")
def community() -> None:
    """Found a community, or show, publish or leave yours."""


community.add_command(leave_community)
community.add_command(list_invitations)
community.add_command(revoke_invitation)
community.add_command(ban)
community.add_command(page)


@community.command(example="community create atlas")
@click.argument("name")
@click.option(
    "--by", default="", metavar="NAME",
    help="Your name, which volunteers see beside your key. Default: this machine's name.",
)  # fmt: skip
@click.option(
    "--check", type=click.Choice(["all", "auto"]), default="all", show_default=True,
    help="Verify every update of an untrusted member (all), or a random sample (auto).",
)  # fmt: skip
@click.option(
    "--verifiers", type=Integer(1, 3), default=1, show_default=True,
    help="How many other members must reproduce an update.",
)  # fmt: skip
@click.option(
    "--private/--public", default=True, show_default=True,
    help="Admit only the machines that a governor invites, or anybody who reaches a member. Every "
    "member can read the training mix, and use and export the model. A private community can never "
    "become public.",
)  # fmt: skip
@_dnsaddr_option
@client_options
def create(name: str, common: CommonOptions, **terms: Any) -> None:
    """Found a community, and print a link by which others join it.

    You become its governor, and the running node its first trusted node, which from now on works
    only for the community. Only governors may train; every member may ask and export. Unless it is
    --public, the link admits 100 machines for a week, and `invite` makes more. JSON: as `invite`.
    """
    from p2pnet.records.charter_risks import governor_risks, trusted_risks

    with common.connect() as client:
        row = client.create_community(name, **terms)
    warnings = [*governor_risks(1, 1), *trusted_risks(1), *_outsiders_text(row)]
    if row["scope"] != "loopback" and (advice := firewall_advice()):
        warnings.append(f"{advice}.")
    lines = [
        f"Created the {'private' if row['private'] else 'public'} community {name} "
        f"({row['charter']}). You are its governor: back up your key, {common.data_dir / 'owner'}.",
        *warnings,
        *invitation_text(row),
    ]
    common.print(row, lines)
    _warn_beside_json(common, *warnings, *_scope_text(row))


@community.command(example="community show")
@client_options
def show(common: CommonOptions) -> None:
    """Show whose community this node is in, its model, and what this machine does for it.

    JSON: {"charter", "name", "governors", "threshold", "trusted", "train", "infer", "export",
    "check", "verifiers", "release", "networks", "members", "role", "warnings"}. `governors` has
    {"key", "name"}, and `trusted` has {"peer_id", "name", "alive"}, with the names in the charter.
    `networks` has names, or is null if peers did not answer. `role` is trusted, host, trainer,
    router or client. `warnings` are as for `charter show`. "private" is true or false, and so is
    "governs": whether this node's user is a governor.
    """
    from p2pnet.community.membership.communities import describe

    row = common.ask(describe)
    common.print(row, [*_community_text(row), *row["warnings"]])


@click.command(cls=Command, example="invite --machines 20 --name lab")
@click.option(
    "--machines", type=Integer(1), metavar="N",
    help="As a governor, give the link N seats: so many machines can join by it, and all can "
    "train, even behind one NAT. Default: 100 in a private community. A public one's plain link "
    "has no seats, so only one machine of each subnet can train.",
)  # fmt: skip
@click.option(
    "--name", default="", metavar="NAME",
    help="With --machines: the name by which you list and revoke the invitation.",
)  # fmt: skip
@click.option(
    "--for", "valid_s", type=Parsed("duration", parse_duration), show_default="7d",
    help="With --machines: for how long machines can take its seats, which they then keep.",
)  # fmt: skip
@click.option(
    "--registered", is_flag=True,
    help="With --machines: vouch for them, so that only a tenth of their updates, and those that "
    "look wrong, are verified. More of them can then train, but a careful backdoor can pass.",
)  # fmt: skip
@click.option(
    "--replace", is_flag=True,
    help="In a private swarm: make a new link, as after a leak. Members stop using the old one. "
    "Those that you keep get the new one by themselves; others must run `p2pnet join` with it.",
)  # fmt: skip
@click.option(
    "--keep", multiple=True, metavar="MEMBER",
    help="With --replace: the name or peer id of a member that stays; repeatable. Default: in a "
    "terminal, ask about each member; otherwise none.",
)  # fmt: skip
@_dnsaddr_option
@client_options
def invite(
    machines: int | None,
    name: str,
    valid_s: float | None,
    registered: bool,
    replace: bool,
    keep: tuple[str, ...],
    dnsaddr: tuple[str, ...],
    common: CommonOptions,
) -> None:
    """Print a link by which others join your community or swarm.

    A community's has current addresses of members, and the DNS names of the link that this node
    joined with. In a private community only governors can invite, and each link is a new invitation
    with seats. A public swarm has an address instead of a link.

    JSON: {"charter", "name", "link", "flags", "scope", "dns_records", "trusted", "outsiders"}.
    `flags` are what `join` needs besides the link, usually none. `scope` says from where its
    addresses can be dialled: public, private or loopback. `outsiders` counts the nodes in the swarm
    that are not members. "private" is true or false. A link with seats also has "invitation", as in
    `community invitations`; "share", the fraction of all standing that its seats amount to; and
    "proposal": null, or the id of the proposal that other governors must sign before --registered
    takes effect. A swarm has only "link", "flags", "scope" and "private".
    """
    from p2pnet.client.swarm_invitation import invite_to_swarm
    from p2pnet.community.membership import invitations

    if replace:
        if machines or name or registered or valid_s is not None or dnsaddr:
            raise click.UsageError("--replace is for a swarm, and the other flags for a community")
        if not (keep or common.as_json) and sys.stdin.isatty():
            keep = tuple(_ask_whom_to_keep(common))
        row = common.ask(invite_to_swarm, True, keep)
    elif keep:
        raise click.UsageError("--keep is for a new link: add --replace")
    elif machines is not None:
        row = ask_as_governor(
            common, invitations.create, machines, name, valid_s, dnsaddr, registered
        )
    elif name or registered or valid_s is not None:
        raise click.UsageError(
            "--name, --for and --registered are for an invitation with seats: add --machines"
        )
    else:
        row = common.ask(invitations.admit, partial(governor_key, common), dnsaddr)
    if "charter" not in row:
        common.print(row, _swarm_text(row, is_replaced=replace))
        return
    common.print(row, invitation_text(row))
    _warn_beside_json(common, *_scope_text(row))


def _ask_whom_to_keep(common: CommonOptions) -> Iterator[str]:
    from p2pnet.base.keys import short
    from p2pnet.client.swarm_invitation import members_to_keep

    for peer_id, name in common.ask(members_to_keep).items():
        if still_working.confirm(f"Keep {printable(name) or 'the member'} ({short(peer_id)})?"):
            yield peer_id


def _swarm_text(row: Mapping[str, Any], *, is_replaced: bool) -> Iterator[str]:
    from p2pnet.bootstrap.link import is_link

    if is_replaced:
        yield "This node now refuses the old link. Members that you have not kept must run:"
    else:
        yield "Others can join this swarm with:"
    arguments = [row["link"]] if is_link(row["link"]) else ["--bootstrap", row["link"]]
    yield f"    p2pnet join {shlex.join([*arguments, *row['flags']])}"
    if is_link(row["link"]):
        yield "Whoever has this link can read the swarm's data and models."
        if limit := _NARROW_SCOPES.get(row["scope"]):
            yield limit


def introduce(data_dir: Path) -> tuple[dict[str, Any], list[str]]:
    """Describes the community of the node in a data dir for `join`, as JSON and as text."""
    from p2pnet.community.membership import communities

    with query(data_dir) as client:
        row = client.run(communities.describe(client.session))
        invitation = client.run(communities.invite(client.session))
    text = [*_community_text(row), *invitation_text(invitation | {"dns_records": []})]
    return row | {"link": invitation["link"]}, text


def _warn_beside_json(common: CommonOptions, *lines: str) -> None:
    if common.as_json:
        for line in lines:
            click.echo(printable(line), err=True)


def _outsiders_text(row: Mapping[str, Any]) -> Iterator[str]:
    count = row["outsiders"]
    if count and row["private"]:
        yield f"This node now refuses the {counted(count, 'other node')} of its former swarm."
    elif count:
        yield (
            f"This swarm has {counted(count, 'other node')}, which strangers with the link can "
            "reach and use: restart each with `p2pnet join LINK` before you share it."
        )


def _scope_text(row: Mapping[str, Any]) -> Iterator[str]:
    if limit := _NARROW_SCOPES.get(row["scope"]):
        yield (
            f"{limit} For others, a trusted node needs a "
            "public address (see --announce in `p2pnet join --help-all`); then run `p2pnet invite`."
        )


def invitation_text(row: Mapping[str, Any]) -> Iterator[str]:
    """Says how others can join, given the JSON of `invite`."""
    invitation = row.get("invitation")
    if row["private"] and not invitation:
        yield (
            f"{row['name']} is private: machines join it by a link that a governor makes with "
            "`p2pnet invite`."
        )
        return
    who = f"Up to {counted(invitation['seats'], 'machine')}" if invitation else "Others"
    yield f"{who} can join {row['name']} with:"
    yield f"    p2pnet join {shlex.join([row['link'], *row['flags']])}"
    if invitation:
        yield (
            f"The link works until {date_text(invitation['expires_at_ms'])}, and is shown only "
            "now. `p2pnet community invitations` lists the machines that have used it."
        )
        yield (
            f"Give it only to people you know: its seats are {row['share']:.0%} of all machines "
            "with the right to train and verify, and could confirm each other's false results."
        )
    if invitation and invitation["registered"]:
        yield (
            "You vouch for these machines: only a tenth of their updates, and those that look "
            "wrong, are verified. That finds broken machines, but does not stop a careful backdoor."
        )
    if proposal := row.get("proposal"):
        yield (
            "The charter must allow that first: all their updates are verified until enough "
            f"governors have run `p2pnet sign {proposal}`."
        )
    yield from _scope_text(row)
    if row["dns_records"]:
        yield "Publish these DNS records, and update them when the machines change:"
        yield from (f"    {record}" for record in row["dns_records"])


def _community_text(row: Mapping[str, Any]) -> Iterator[str]:
    governors = row["governors"]
    yield f"Community {row['name']} ({row['charter']}), {counted(row['members'], 'member')} online"
    yield f"  governors, of whom {row['threshold']} of {len(governors)} must sign:"
    yield from (f"    {each['key']}  {each['name']}".rstrip() for each in governors)
    yield "  trusted nodes:"
    for node in row["trusted"]:
        state = "" if node["alive"] else "(offline)"
        yield "    " + "  ".join(filter(None, (node["peer_id"], node["name"], state)))
    yield f"  model: {_model_text(row)}"
    if role := _ROLES.get(row["role"]):
        yield f"{role} It works for nobody else."
    if not row["private"]:
        yield "It is public: anybody can join it, read its training mix, and see its members."
        if row["governs"]:
            yield "`p2pnet propose --private` admits only its present members and invited ones."


def _model_text(row: Mapping[str, Any]) -> str:
    if release := row["release"]:
        return f"{release['name']}, released at step {release['step']}"
    if not any(node["alive"] for node in row["trusted"]):
        return "no release yet; the rest is unknown while the trusted nodes are offline"
    if row["networks"] is None:
        return "no release yet; `p2pnet networks` lists what is being trained"
    return f"{', '.join(row['networks'])} (no release yet)" if row["networks"] else "none yet"
