"""The commands `p2pnet community invitations`, `revoke` and `ban`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import click

from p2pnet.base.clock import date_text
from p2pnet.base.datadir import DataDir
from p2pnet.base.text import counted
from p2pnet.cli.options import Command, CommonOptions, client_options
from p2pnet.errors import UsageError

if TYPE_CHECKING:
    from p2pnet.base.keys import KeyPair

T = TypeVar("T")


def ask_as_governor(
    common: CommonOptions, question: Callable[..., Coroutine[Any, Any, T]], *args: Any
) -> T:
    """Like `common.ask`, with the user's key as the first argument."""
    return common.ask(question, governor_key(common), *args)


def governor_key(common: CommonOptions) -> KeyPair:
    """The user's key. Raises UsageError if there is none, since a governor has one."""
    from p2pnet.net import identity

    try:
        return identity.load(DataDir(common.data_dir).path / "owner")
    except FileNotFoundError:
        raise UsageError(
            f"only a community's governors hand out seats and ban machines, and {common.data_dir} "
            "has no governor's key: give their --data-dir, or run `p2pnet community create NAME`"
        ) from None


@click.command("invitations", cls=Command, example="community invitations")
@client_options
def list_invitations(common: CommonOptions) -> None:
    """List the community's invitations, with the machines that have their seats.

    \b
    JSON: a list of {"id", "name", "governor", "seats", "expires_at_ms", "state", "registered",
        "machines"}
    state: open, full, expired, revoked, or closed if its trusted nodes were replaced
    machines: [{"peer_id", "name", "alive", "banned"}]
    """
    from p2pnet.community.membership import invitations

    rows = ask_as_governor(common, invitations.list_all)
    none = "There is no invitation with seats: `p2pnet invite --machines N` makes one."
    common.print(rows, _invitation_lines(rows), none)


def _invitation_lines(rows: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    for row in rows:
        until = f" until {date_text(row['expires_at_ms'])}" if row["state"] == "open" else ""
        taken = f"{len(row['machines'])} of {counted(row['seats'], 'seat')} taken"
        kind = " (registered)" if row["registered"] else ""
        yield f"{row['name']}{kind}: {taken}, {row['state']}{until}"
        for machine in row["machines"]:
            state = "" if machine["alive"] else "(offline)"
            if machine["banned"]:
                state = "(banned)"
            yield "    " + "  ".join(filter(None, (machine["peer_id"], machine["name"], state)))


@click.command("revoke", cls=Command, example="community revoke lab")
@click.argument("invitation")
@client_options
def revoke_invitation(invitation: str, common: CommonOptions) -> None:
    """End an invitation, given by its name or id, and all of its seats.

    Its machines become like any that joined by the plain link, which a private community refuses.
    JSON: {"id", "name", "changed", "machines"}, with the peer ids that lose their seats.
    """
    from p2pnet.community.membership import invitations

    row = ask_as_governor(common, invitations.revoke, common.data_dir, invitation)
    if row["changed"]:
        seats = counted(len(row["machines"]), "occupied seat")
        common.print(row, f"Revoked the invitation {row['name']}, with {seats}.")
    else:
        common.print(row, f"The invitation {row['name']} was revoked already: nothing has changed.")


@click.command(cls=Command, example="community ban attic")
@click.argument("machine", required=False)
@click.option("--lift", is_flag=True, help="End the machine's ban instead.")
@client_options
def ban(machine: str | None, lift: bool, common: CommonOptions) -> None:
    """Ban a machine, given by its name or id; without one, list the bans.

    It can no longer train or contribute data, and its name leaves the credits and the page. A
    private community also ends its connections.

    \b
    JSON: {"peer_id", "name", "banned", "changed", "open_invitation"}
    open_invitation: the machine's invitation, if that has free seats; otherwise null
    Without a machine: a list of {"peer_id", "name"}
    """
    from p2pnet.community.membership import bans

    if machine is not None:
        row = ask_as_governor(common, bans.ban, common.data_dir, machine, lift)
        common.print(row, _ban_lines(row))
    elif lift:
        raise click.UsageError("--lift needs a machine: `p2pnet community ban` lists them")
    else:
        rows = ask_as_governor(common, bans.list_all)
        lines = (f"{each['peer_id']}  {each['name']}".rstrip() for each in rows)
        common.print(rows, lines, "No machine is banned.")


def _ban_lines(row: Mapping[str, Any]) -> Iterator[str]:
    machine = row["name"] or row["peer_id"]
    if not row["changed"]:
        state = "banned already" if row["banned"] else "not banned"
        yield f"{machine} is {state}: nothing has changed."
    elif row["banned"]:
        yield f"{machine} is banned. `p2pnet community ban --lift {row['peer_id']}` undoes that."
    else:
        yield f"{machine} is no longer banned."
    if row["banned"] and row["open_invitation"]:
        yield (
            f"Its owner can still take a free seat of {row['open_invitation']} with a new key. To "
            "prevent that, end the invitation with `p2pnet community revoke`, and invite the other "
            "machines again."
        )
