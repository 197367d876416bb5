"""`p2pnet dht`: direct lookups in the DHT."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Any

import click

from p2pnet.base.units import format_size
from p2pnet.cli.options import PEER, CommandGroup, CommonOptions, client_options


@click.group(cls=CommandGroup, example="dht get digits/fc1")
def dht() -> None:
    """Look up peers, records and providers in the DHT.

    In JSON, `addrs` have no /p2p/PEER_ID suffix. In a public swarm, addresses printed as text can
    be passed to --bootstrap.
    """


@dht.command("find-peer", example="dht find-peer PEER")
@click.argument("peer_id", type=PEER)
@client_options
def find_peer(peer_id: str, common: CommonOptions) -> None:
    """Show the addresses of a peer.

    Exits with 1 if it is unknown. JSON: {"peer_id", "addrs"}.
    """
    from p2pnet.inspection import dht as lookups

    found = common.ask(lookups.find_peer, peer_id)
    common.print(found, _peer_text(found))


@dht.command(example="dht get digits/fc1")
@click.argument("key", metavar="NAME|NAME/VNODE|CID")
@client_options
def get(key: str, common: CommonOptions) -> None:
    """Show the DHT records of a network, a VNode or a CID.

    Shows only records with valid signatures, each author's newest first. Exits with 1 if there are
    none. JSON: a list of {"cid", "author", "kind", "epoch", "sequence", "age_s", "expires_in_s",
    "content"}; `epoch` is the claim's term.

    \b
    content, by kind:
    network: network_id, name, orchestrator, vnodes, state_url, keepers (log replicas), owner
    allocation: network_id, vnode, host, addrs, claimant, role, lease_s, owner
    service: as in `p2pnet service show`
    """
    from p2pnet.inspection import dht as lookups

    records = common.ask(lookups.get, key)
    common.print(records, _records_text(records))


def _records_text(records: list[dict[str, Any]]) -> Iterator[str]:
    for record in records:
        yield (
            f"{record['kind']} by {record['author']}, claim {record['epoch']}, sequence "
            f"{record['sequence']}, {record['age_s']:.0f} s old, expires in "
            f"{record['expires_in_s']:.0f} s"
        )
        for name, value in record["content"].items():
            shown = ", ".join(value) if isinstance(value, list) else value
            yield f"    {name:12}  {shown}"


@dht.command(example="dht providers digits/fc1")
@click.argument("key", metavar="CID|NAME/VNODE")
@client_options
def providers(key: str, common: CommonOptions) -> None:
    """Show the peers that claim to provide a CID or VNode. These claims are unsigned.

    Exits with 1 if the network is unknown. JSON: a list of {"peer_id", "addrs"}, perhaps empty.
    """
    from p2pnet.inspection import dht as lookups

    peers = common.ask(lookups.providers, key)
    lines = chain.from_iterable(map(_peer_text, peers))
    common.print(peers, lines, f"No peer provides {key}.")


@dht.command(example="dht stats")
@client_options
def stats(common: CommonOptions) -> None:
    """Show the local node's DHT counters.

    JSON: peers, holders, records, record_bytes, records_refused, round_trip_s, requests_sent and
    others.
    """
    from p2pnet.inspection import dht as lookups

    counts = common.ask(lookups.stats)
    lines = (f"{_label(name):24}  {_amount(name, count)}" for name, count in counts.items())
    common.print(counts, lines)


def _peer_text(peer: dict[str, Any]) -> list[str]:
    """Formats a peer with full multiaddrs, which --bootstrap accepts."""
    from p2pnet.net.multiaddr import named

    addrs = [f"    {addr}" for addr in named(peer["addrs"], peer["peer_id"])]
    return [peer["peer_id"], *(addrs or ["    no known address"])]


def _label(name: str) -> str:
    return name.removesuffix("_bytes").removesuffix("_s").replace("_", " ").capitalize()


def _amount(name: str, count: float | None) -> str:
    if count is None:
        return "not known yet"
    if name.endswith("_bytes"):
        return format_size(count)
    return f"{count * 1000:.1f} ms" if name.endswith("_s") else f"{count:g}"
