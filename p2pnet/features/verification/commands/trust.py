"""`p2pnet trust`: registers hosts with an authority, so that they are verified less often."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Any

import click

from p2pnet.cli.options import (
    AnyPath,
    CommandGroup,
    CommonOptions,
    Integer,
    client_options,
    data_dir_option,
    json_option,
)
from p2pnet.cli.output import print_result, show_key
from p2pnet.errors import UsageError

_FILE = AnyPath(dir_okay=False, path_type=Path)
_DAY_MS = 24 * 3600 * 1000

key_option = click.option(
    "--key", "file", type=_FILE, help="The authority's key. Default: `authority` in --data-dir."
)


@click.group(cls=CommandGroup)
def trust() -> None:
    """Register hosts that you know, so that they are verified less often (docs/permissions.md)."""


@trust.command()
@key_option
@data_dir_option
@json_option
def keygen(file: Path | None, data_dir: Path, as_json: bool) -> None:
    """Show an authority's public key; creates the key if it is missing.

    JSON: {"authority", "file"}.
    """
    show_key(file or data_dir / "authority", "authority", as_json)


@trust.command()
@click.argument("peer_id")
@click.option("--days", type=Integer(1, 3650), default=365, show_default=True, help="Validity.")
@key_option
@data_dir_option
@json_option
def issue(peer_id: str, days: int, file: Path | None, data_dir: Path, as_json: bool) -> None:
    """Print a credential for a host to pass to `join --credential FILE`. Works offline.

    JSON: {"peer_id", "authority", "credential"}.
    """
    from p2pnet.base.clock import wall_ms
    from p2pnet.errors import RemoteError
    from p2pnet.records import credentials

    authority = _load(file, data_dir)
    try:
        signed = credentials.issue(authority, peer_id, wall_ms(), days * _DAY_MS)
    except RemoteError:
        raise UsageError(f"{peer_id[:80]!r} is not a peer id; `p2pnet join` prints one") from None
    text = base64.b64encode(signed.SerializeToString(deterministic=True)).decode()
    row = {"peer_id": peer_id, "authority": authority.peer_id, "credential": text}
    print_result(row, as_json, text)


@trust.command()
@click.argument("peer_id")
@key_option
@client_options
def revoke(peer_id: str, file: Path | None, common: CommonOptions) -> None:
    """Revoke a host's credentials; orchestrators and closed swarms notice within seconds.

    JSON: {"peer_id", "authority"}.
    """
    from p2pnet.base.clock import wall_ms
    from p2pnet.client import signed_lists
    from p2pnet.records.service import OWNERS_MAX, REVOKED, make_payload, parse_public_key, sign
    from p2pnet.v1.records_pb2 import SignedService

    authority = _load(file, common.data_dir)
    host = parse_public_key(peer_id)
    with common.connect() as client:
        version, gone = client.run(signed_lists.revoked(client.session, authority.peer_id))
        owners = {*map(parse_public_key, gone), host}
        if len(owners) > OWNERS_MAX:
            raise UsageError(f"one authority can revoke {OWNERS_MAX} hosts: use another key")
        payload = make_payload(
            REVOKED,
            1,
            [authority.public_key],
            version=version + 1,
            owners=sorted(owners),
            issued_at_ms=wall_ms(),
        )
        signed = SignedService(payload=payload, signatures=[sign(payload, authority)])
        client.run(signed_lists.publish(client.session, signed))
    row = {"peer_id": peer_id, "authority": authority.peer_id}
    common.print(row, f"{peer_id} is no longer registered.")


@trust.command("list")
@click.argument("authority", required=False)
@key_option
@client_options
def list_(authority: str | None, file: Path | None, common: CommonOptions) -> None:
    """List the members that an authority vouches for, and those that it has revoked.

    JSON: a list of {"peer_id", "state"}: registered or revoked.
    """
    from p2pnet.client import signed_lists

    known = authority or _load(file, common.data_dir).peer_id
    with common.connect() as client:
        _, gone = client.run(signed_lists.revoked(client.session, known))
        members = [row["peer_id"] for row in client.members() if known in row["authorities"]]
    rows = [{"peer_id": peer, "state": "revoked"} for peer in gone]
    rows += [{"peer_id": peer, "state": "registered"} for peer in members if peer not in gone]
    lines = (f"{row['peer_id']}  {row['state']}" for row in rows)
    common.print(rows, lines, f"{known} vouches for no member.")


def _load(file: Path | None, data_dir: Path) -> Any:
    from p2pnet.net import identity

    path = file or data_dir / "authority"
    if not path.is_file():
        raise UsageError(f"no key at {path}: create one with `p2pnet trust keygen`")
    return identity.load_or_create(path)
