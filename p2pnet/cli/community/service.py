"""`p2pnet service`: lists of the networks that nodes may host, signed by governors."""

from __future__ import annotations

import os
from collections.abc import Iterator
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
from p2pnet.errors import MalformedError, NotFoundError, UsageError, reraised

_FILE = AnyPath(dir_okay=False, path_type=Path)


@click.group(cls=CommandGroup, example="service show")
def service() -> None:
    """Create, sign, publish and show services: signed lists of networks to host.

    KEY is a peer id, as `p2pnet service key` prints it, or 64 hexadecimal digits.

    JSON of a list: {"id", "name", "version", "threshold", "governors", "networks", "owners",
    "signatures", "valid"}. `valid` is true if enough governors have signed. A node that has not
    found its list yet reports {"id", "version": 0}.
    """


@service.command(example="service key")
@click.option(
    "--key", "file", type=_FILE,
    help="The file with the governor's key. Default: `governor` in --data-dir.",
)  # fmt: skip
@data_dir_option
@json_option
def key(file: Path | None, data_dir: Path, as_json: bool) -> None:
    """Show a governor's public key; creates the key (mode 0600) if it is missing.

    JSON: {"governor", "file"}.
    """
    show_key(file or data_dir / "governor", "governor", as_json)


@service.command(example="service new club.json --name club --governor KEY --threshold 1")
@click.argument("file", type=_FILE)
@click.option("--name", required=True, help="The service's name.")
@click.option(
    "--threshold", type=Integer(1), required=True,
    help="How many governors must sign each decision.",
)  # fmt: skip
@click.option(
    "--governor",
    "governors",
    multiple=True,
    required=True,
    metavar="KEY",
    help="The public key of a governor, as `p2pnet service key` prints it; repeatable.",
)
@click.option(
    "--network", "networks", multiple=True, metavar="ID", help="A network to serve; repeatable."
)
@click.option(
    "--owner", "owners", multiple=True, metavar="KEY",
    help="Serve all networks of this owner; repeatable.",
)  # fmt: skip
@click.option(
    "--version", type=Integer(1), default=1, show_default=True,
    help="The list's version number, which must increase with each published list.",
)  # fmt: skip
@json_option
def new(
    file: Path,
    name: str,
    threshold: int,
    governors: tuple[str, ...],
    networks: tuple[str, ...],
    owners: tuple[str, ...],
    version: int,
    as_json: bool,
) -> None:
    """Write an unsigned list of networks to serve. Once published, it replaces the previous one."""
    from p2pnet.base.clock import wall_ms
    from p2pnet.community.policies import service_file
    from p2pnet.records.service import make_payload, open_draft, parse_public_key, to_json
    from p2pnet.v1.records_pb2 import SignedService

    if os.path.exists(file):
        raise UsageError(f"{file} already exists: delete it or choose another name")
    with reraised(MalformedError, as_=UsageError, prefix="invalid service"):
        payload = make_payload(
            name,
            threshold,
            [parse_public_key(governor) for governor in governors],
            version=version,
            networks=networks,
            owners=[parse_public_key(owner) for owner in owners],
            issued_at_ms=wall_ms(),
        )
    signed = SignedService(payload=payload)
    service_file.write(file, signed)
    shown = to_json(open_draft(signed))
    print_result(shown, as_json, _text(shown))


@service.command(example="service sign club.json")
@click.argument("file", type=_FILE)
@click.option(
    "--key", "key_file", type=_FILE,
    help="The file with the governor's key. Default: `governor` in --data-dir.",
)  # fmt: skip
@data_dir_option
@json_option
def sign(file: Path, key_file: Path | None, data_dir: Path, as_json: bool) -> None:
    """Add a governor's signature to a file. Works offline."""
    from p2pnet.community.policies import service_file
    from p2pnet.net import identity
    from p2pnet.records.service import open_draft, to_json

    path = key_file or data_dir / "governor"
    if not os.path.isfile(path):
        raise UsageError(f"no key at {path}: create one with `p2pnet service key`")
    signed = service_file.with_signature(service_file.read(file), identity.load_or_create(path))
    service_file.write(file, signed)
    shown = to_json(open_draft(signed))
    print_result(shown, as_json, _text(shown))


@service.command(example="service publish club.json")
@click.argument("file", type=_FILE)
@client_options
def publish(file: Path, common: CommonOptions) -> None:
    """Publish a list in the swarm, once enough governors have signed it.

    Exits with 1 if too few have, or its version is not new.
    """
    from p2pnet.client import signed_lists
    from p2pnet.community.policies import service_file
    from p2pnet.records.service import missing_signatures, open_draft

    signed = service_file.read(file)
    draft = open_draft(signed)
    if len(draft.signers) < draft.threshold:
        raise UsageError(f"{file} cannot be published yet: {missing_signatures(draft)}")
    with common.connect() as client:
        published = client.run(signed_lists.publish(client.session, signed))
    common.print(published, _text(published))


@service.command(example="service show")
@click.argument("what", metavar="[ID|FILE]", default="")
@client_options
def show(what: str, common: CommonOptions) -> None:
    """Show a service from a file or by id; by default the one that the local node serves."""
    from p2pnet.client import signed_lists
    from p2pnet.community.policies import service_file
    from p2pnet.records.service import open_draft, to_json

    if what and os.path.isfile(what):  # `Path` raises an error for a name that is too long
        shown = to_json(open_draft(service_file.read(Path(what))))
    else:
        pin = service_file.read_pin(what) if what else None
        with common.connect() as client:
            if pin is not None:
                lists = client.run(signed_lists.find(client.session, pin.service_id))
                if (newest := lists.newest(pin.service_id).service) is None:
                    raise NotFoundError(
                        f"the DHT has no manifest of the service {pin.service_id}: check the id, "
                        "or publish it with `p2pnet service publish`"
                    )
                shown = to_json(newest)
            elif (pinned := client.run(signed_lists.pinned(client.session))) is not None:
                shown = pinned
            else:
                raise UsageError(
                    "this node is not restricted to a service: it hosts any network; restrict it "
                    "with `p2pnet join --service`"
                )
    common.print(shown, _text(shown))


def _text(shown: dict[str, Any]) -> Iterator[str]:
    if not shown["version"]:
        yield f"Service {shown['id']}: its manifest has not been found yet."
        return
    yield f"Service {shown['name']} ({shown['id']}), version {shown['version']}"
    enough = "enough" if shown["valid"] else "not enough yet"
    yield (
        f"  signed by {len(shown['signatures'])} of {len(shown['governors'])} governors, "
        f"{shown['threshold']} required: {enough}"
    )
    for governor in shown["governors"]:
        mark = "signed" if governor in shown["signatures"] else ""
        yield f"  governor  {governor}  {mark}".rstrip()
    yield from (f"  network   {network_id}" for network_id in shown["networks"])
    yield from (f"  owner     {owner}" for owner in shown["owners"])
