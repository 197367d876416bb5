"""`p2pnet trust`: credentials, with which an authority or a governor vouches for hosts."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2pnet.cli.fingerprints import confirmed, fingerprint_option
from p2pnet.cli.options import (
    PEER,
    AnyPath,
    CommandGroup,
    CommonOptions,
    Integer,
    client_options,
    data_dir_option,
    json_option,
    query,
)
from p2pnet.cli.output import print_result, show_key
from p2pnet.errors import UsageError

if TYPE_CHECKING:
    from p2pnet.base.keys import KeyPair
    from p2pnet.client.query_client import QueryClient
    from p2pnet.records.community import Community
    from p2pnet.records.member_keys import NamedKey

_FILE = AnyPath(dir_okay=False, path_type=Path)
_DAY_MS = 24 * 3600 * 1000

key_option = click.option(
    "--key", "file", type=_FILE,
    help="The authority's key. Default: `authority` in --data-dir; in a community, your own key if "
    "you are a governor.",
)  # fmt: skip


@click.group(cls=CommandGroup, example="trust issue PEER --days 30")
def trust() -> None:
    """Give known hosts a credential, so that they are verified less often."""


@trust.command(example="trust keygen")
@key_option
@data_dir_option
@json_option
def keygen(file: Path | None, data_dir: Path, as_json: bool) -> None:
    """Show an authority's public key; creates the key if it is missing.

    JSON: {"authority", "file"}.
    """
    show_key(file or data_dir / "authority", "authority", as_json)


@trust.command(example="trust issue PEER --days 30")
@click.argument("peer_id", type=PEER, metavar="PEER")
@click.option(
    "--days", type=Integer(1, 3650), default=365, show_default=True,
    help="For how many days the credential is valid.",
)  # fmt: skip
@fingerprint_option
@key_option
@data_dir_option
@json_option
def issue(
    peer_id: str,
    days: int,
    fingerprints: tuple[str, ...],
    file: Path | None,
    data_dir: Path,
    as_json: bool,
) -> None:
    """Print a credential for a host to pass to `join --credential FILE`.

    PEER is a peer id, which works offline, or a machine's name. With a governor's credential, a
    member of a community may host its networks and see prompts; the governor's node must be
    running. JSON: {"peer_id", "authority", "credential"}.
    """
    from p2pnet.base.clock import wall_ms
    from p2pnet.client import signed_lists
    from p2pnet.records import credentials
    from p2pnet.records.member_keys import check_confirmed

    with ExitStack() as stack:
        client, community = None, None
        with suppress(UsageError):  # no node is running
            running = stack.enter_context(query(data_dir))
            client, community = running, running.run(running.session.community())
        authority, governed = _signer(file, data_dir, community)
        host = _find_host(client, peer_id)
        if client and governed:
            revoked = client.run(signed_lists.revoked_by(client.session, governed.governors))
            if host.peer_id in revoked | governed.revoked_by_former:
                raise UsageError(f"a governor has revoked {host} for good: it needs a new key")
    certain = [] if host.names else [host.peer_id]  # given in full
    role = [(host, "a host that sees prompts" if governed else "a host with a credential")]
    confirmed(lambda given: check_confirmed(role, given, certain), fingerprints, as_json=as_json)
    signed = credentials.issue(authority, host.peer_id, wall_ms(), days * _DAY_MS)
    text = base64.b64encode(signed.SerializeToString(deterministic=True)).decode()
    row = {"peer_id": host.peer_id, "authority": authority.peer_id, "credential": text}
    print_result(row, as_json, text)
    if governed and not as_json:
        click.echo(
            f"Once {host} restarts with `p2pnet join --credential FILE`, it may host "
            f"{governed.name}'s networks, and sees prompts.",
            err=True,
        )


@trust.command(example="trust revoke PEER")
@click.argument("peer_id", type=PEER, metavar="PEER")
@key_option
@client_options
def revoke(peer_id: str, file: Path | None, common: CommonOptions) -> None:
    """Revoke a host's credentials; orchestrators and closed swarms notice within seconds.

    PEER is a peer id or a machine's name. In a community, one governor revokes the credentials of
    all governors. JSON: {"peer_id", "authority"}.
    """
    from p2pnet.client import signed_lists

    with common.query() as client:
        community = client.run(client.session.community())
        authority, governed = _signer(file, common.data_dir, community)
        host = _find_host(client, peer_id, governed.governors if governed else (authority.peer_id,))
        if governed and host.peer_id in governed.trusted:
            raise UsageError(
                f"{host} is a trusted node, which needs no credential: remove it first, with "
                f"`p2pnet propose --remove-trusted {host.peer_id}`"
            )
        added = client.run(signed_lists.revoke(client.session, authority, [host.peer_id]))
        members = client.run(client.session.live_member_records())
    plain_members = [each.peer_id for each in members if not each.capabilities.credentials]
    text = f"{host.peer_id} no longer has a credential."
    if not added:
        text = f"{host.peer_id} was revoked already: nothing has changed."
    elif governed and host.peer_id in plain_members:
        text = (
            f"{host.peer_id} shows no credential, so it goes on as a volunteer, but can never use "
            f"one. `p2pnet community ban {host.peer_id}` excludes it."
        )
    row = {"peer_id": host.peer_id, "authority": authority.peer_id}
    common.print(row, text)


@trust.command("list", example="trust list")
@click.argument("authority", required=False)
@key_option
@client_options
def list_(authority: str | None, file: Path | None, common: CommonOptions) -> None:
    """List the members that an authority vouches for, and those that it has revoked.

    In a community, its governors are the default. JSON: a list of {"peer_id", "state"}: registered
    or revoked.
    """
    from p2pnet.client import signed_lists

    with common.connect() as client:
        community = None if authority or file else client.run(client.session.community())
        if community is None:
            name = authority or _signer(file, common.data_dir, None)[0].peer_id
            known = {name}
        else:
            name, known = community.name, set(community.governors)
        revoked = client.run(signed_lists.revoked_by(client.session, sorted(known)))
        gone = sorted(revoked | community.revoked_by_former if community else revoked)
        members = [row["peer_id"] for row in client.members() if known & set(row["authorities"])]
    rows = [{"peer_id": peer, "state": "revoked"} for peer in gone]
    rows += [{"peer_id": peer, "state": "registered"} for peer in members if peer not in gone]
    lines = (f"{row['peer_id']}  {row['state']}" for row in rows)
    common.print(rows, lines, f"{name} vouches for no member.")


def _signer(
    file: Path | None, data_dir: Path, community: Community | None
) -> tuple[KeyPair, Community | None]:
    """The key to sign with, and the community that it governs, if any."""
    from p2pnet.net import identity

    governors = () if community is None else community.governors
    owner, path = data_dir / "owner", file or data_dir / "authority"
    if file is None and governors and owner.is_file() and identity.load(owner).peer_id in governors:
        path = owner
    if path.is_file():
        key = identity.load(path)
        return key, community if key.peer_id in governors else None
    if file is None and community is not None:
        raise UsageError(f"only a governor of {community.name} can vouch for a host: ask one")
    governing = "" if file else "; a community's governor needs only `p2pnet join` running"
    raise UsageError(f"no key at {path}: create one with `p2pnet trust keygen`{governing}")


def _find_host(client: QueryClient | None, text: str, vouching: Sequence[str] = ()) -> NamedKey:
    """The host that a key or a member's name means. With `vouching`, one with their credential."""
    from p2pnet.base.keys import peer_id_of
    from p2pnet.inspection.describe import member_json
    from p2pnet.records.member_keys import NamedKey, resolve
    from p2pnet.records.service import parse_public_key

    with suppress(UsageError):
        return NamedKey(peer_id_of(parse_public_key(text)))
    if client is None:
        raise UsageError(f"{text[:80]!r} is not a peer id; `p2pnet join` prints one")
    named = [
        NamedKey(row["peer_id"], (row["name"],))
        for row in map(member_json, client.run(client.session.members()))
        if not vouching or set(vouching) & set(row["authorities"])
    ]
    return resolve(text, named, "host with a credential" if vouching else "member")
