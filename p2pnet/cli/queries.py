"""Small commands: members, networks, whereis and drain."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from p2pnet.base.text import counted, printable
from p2pnet.base.units import format_size
from p2pnet.cli.options import (
    Command,
    CommonOptions,
    client_options,
    data_dir_option,
    json_option,
    query,
)
from p2pnet.cli.output import print_result
from p2pnet.node.timings import DRAIN_WAIT_S


@click.command(cls=Command, example="members")
@client_options
def members(common: CommonOptions) -> None:
    """List the members of the swarm.

    JSON: a list of {"peer_id", "name", "state", "addrs", "grpc", "capabilities", "trust",
    "authorities", "vnodes", "round_trip_s"}.

    \b
    name: from `join --name`, or ""; chosen by the peer and not verified
    state: alive, suspect, left or failed
    trust: registered, if it has a credential from one of the authorities, else untrusted
    round_trip_s: from the local node; null if unknown

    \b
    In capabilities:
    cpus, memory_bytes, memory_used_bytes, arch, devices, device, threads, hosting
    workers: micro-batches that it trains at a time
    disk_bytes: its room for weights and data, used or not
    matmul_gflops: of one worker; 0 until measured
    neighbours: "hivemind" if it has a gateway
    serving: ids of the networks that it serves, see `p2pnet serve`
    reach: direct, or relayed through the members in relays
    paused: its owner needs the machine
    up_bytes_per_s, down_bytes_per_s: its internet bandwidth; 0 until measured
    near_bytes_per_s: its bandwidth on the local network
    """
    from p2pnet.inspection.describe import member_json

    rows = [member_json(row) for row in common.ask_node(lambda node: node.members())]
    common.print(rows, _members_text(rows))


def _members_text(rows: list[dict[str, Any]]) -> Iterator[str]:
    # Plain lines rather than a table fitted to the terminal, so that ids are not truncated.
    names = [printable(row["name"]) for row in rows]
    width = max(map(len, ("Name", *names))) + 2 if any(names) else 0
    line = "{:52}  {}{:7}  {:>4}  {:>9}  {:>12}  {:>6}  {}"
    yield line.format(
        "Peer", "Name".ljust(width)[:width], "State", "CPUs", "Memory", "Speed", "VNodes", "Address"
    )
    for row, name in zip(rows, names, strict=True):
        capabilities = row["capabilities"]
        gflops = capabilities["matmul_gflops"]
        speed = f"{gflops * max(1, capabilities['workers']):.0f} GFLOP/s" if gflops else ""
        cpus, memory = f"{capabilities['cpus']:g}", format_size(capabilities["memory_bytes"])
        addr = row["addrs"][0] if row["addrs"] else ""
        state = "paused" if row["state"] == "alive" and capabilities["paused"] else row["state"]
        yield line.format(
            row["peer_id"], name.ljust(width), state, cpus, memory, speed, row["vnodes"], addr
        )


@click.command("networks", cls=Command, example="networks")
@client_options
def list_networks(common: CommonOptions) -> None:
    """List the networks of the swarm.

    Queries up to 256 members, starting with those that host the most VNodes. JSON: a list of
    {"name", "network_id", "vnodes", "orchestrator", "hosts", "waits_for"}.

    \b
    waits_for: offline log replicas, if the network needs some of them to continue
    """
    with common.connect() as client:
        rows = client.networks()
    none = "There are no networks yet: submit one with `p2pnet submit SPEC`."
    common.print(rows, map(_network_line, rows), none)


def _network_line(row: dict[str, Any]) -> str:
    from p2pnet.base.keys import short

    away = ", ".join(map(short, row["waits_for"]))
    waits = f"; waits for {away}, which replicate its log" if away else ""
    vnodes = f"{row['vnodes']} VNodes on {counted(len(row['hosts']), 'host')}{waits}"
    return f"{row['name']:24} {row['network_id']}  {vnodes}"


@click.command(cls=Command, example="whereis digits/fc1")
@click.argument("name", metavar="NAME[/VNODE]")
@client_options
def whereis(name: str, common: CommonOptions) -> None:
    """Look up the hosts of a network's VNodes in the DHT.

    JSON: a list of {"vnode", "peer_id", "addrs", "epoch", "role", "expires_in_s", "cid"}. `epoch`
    is the claim's term; `role` is primary, or standby for a further replica; `cid` is the provider
    key for other libp2p tools.
    """
    from p2pnet.inspection.network_json import where_json

    name, _, vnode = name.partition("/")
    with common.query() as client:
        network = client.run(client.session.find(name))
        found = client.run(client.session.where_is(network, (vnode,) if vnode else ()))
    rows = [where_json(row) for row in found]
    lines = (
        f"{row['vnode']:16} {row['peer_id']}  claim {row['epoch']}, expires in "
        f"{row['expires_in_s']:.0f} s{', replica' * (row['role'] == 'standby')}"
        for row in rows
    )
    common.print(rows, lines)


@click.command(cls=Command, example="drain")
@data_dir_option
@json_option
def drain(data_dir: Path, as_json: bool) -> None:
    """Move all VNodes off the local node, which keeps running without hosting.

    Networks that it orchestrates are handed over too. It keeps serving DHT records and logs, and
    hosts again after `p2pnet resume` or a restart. VNodes stay if no other peer has the capacity or
    their owner's permission.

    JSON: {"moved", "left", "handed_over", "left_behind"}: two VNode counts, and two lists of
    network names.
    """
    from p2pnet.v1 import control_pb2

    with query(data_dir) as client:
        reply = client.run(client.session.ask_node(control_pb2.DrainRequest(), DRAIN_WAIT_S))
    drained = json.loads(reply.json)
    lines = [f"{drained['moved']} VNodes moved away. The node accepts no new ones."]
    if drained["left"]:
        lines += [
            f"{drained['left']} VNodes stay here: no other peer has the capacity, or their owner "
            "allows no other."
        ]
    lines += [f"Another peer now orchestrates {name}." for name in drained["handed_over"]]
    late = drained["left_behind"]
    lines += [f"No peer has taken over {name} yet; the next in rank will." for name in late]
    print_result(drained, as_json, lines)
