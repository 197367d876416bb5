"""Credits for the hosts of a network or a community, with their names and work before a fork."""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.text import cell
from p2pnet.client.connection import check_trusted_online, online_trusted
from p2pnet.client.log_reading import read_log
from p2pnet.client.machine_names import machine_names
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.signed_lists import LISTS_ASKED_MAX, find, find_all, find_names, publish
from p2pnet.community.charters import charters
from p2pnet.community.membership import communities
from p2pnet.community.membership.trusted_overview import ask_overview
from p2pnet.errors import UsageError
from p2pnet.graph.compiler import from_json
from p2pnet.inspection import verdicts
from p2pnet.inspection.describe import fields
from p2pnet.log.community_credits import COUNTS, ROUND_COUNTS
from p2pnet.net import identity
from p2pnet.records.display_names import choose
from p2pnet.v1.orchestrator_pb2 import OverviewRequest


async def choose_name(session: Session, data_dir: Path, name: str) -> None:
    """Publishes the local node's display name. "" opts it out of the credits."""
    await publish(session, choose(identity.load(data_dir / "identity"), name, wall_ms()))


async def credits(session: Session, data_dir: Path, network: NetworkInfo) -> list[dict[str, Any]]:
    """Returns what `p2pnet credits --json` prints. `data_dir` determines the default charter.

    Raises:
        RemoteError: the network's log cannot be read.
    """
    graph = from_json((await session.status(network)).graph)
    rows = verdicts.credits(await read_log(session, network), graph)
    total: dict[str, dict[str, int]] = {}
    counts = _counts_in(rows)
    for row in (*rows, *await _inherited(session, data_dir, network.network_id)):
        sums = total.setdefault(str(row["peer_id"]), dict.fromkeys(counts, 0))
        for count in counts:
            sums[count] += int(row.get(count, 0))
    ranked = sorted(total, key=lambda peer: (-total[peer]["flops_per_sample"], peer))
    names = await find_names(session, ranked)
    return [
        {"peer_id": peer, **total[peer], "name": names.get(peer)}
        for peer in ranked
        if names.get(peer) != ""
    ]


async def community_credits(session: Session) -> list[dict[str, Any]]:
    """Like `credits`, over all networks that the local node's community has ever trained.

    A peer that has chosen no display name has its machine's.

    Raises:
        UsageError: the node is not a member of a community.
        RemoteError: no trusted node answers.
    """
    community, _ = await communities.joined(session)
    await check_trusted_online(session)
    online = await online_trusted(session, community)
    reply = await ask_overview(session, online, OverviewRequest(all_credits=True))
    found = list(reply.credits)
    found.sort(key=lambda row: (-row.samples, -row.flops_per_sample, row.peer_id))
    names = await credited_names(session, [row.peer_id for row in found])
    counts = " ".join(("peer_id", *COUNTS, *ROUND_COUNTS))
    return [
        fields(row, counts) | {"name": names.get(row.peer_id)}
        for row in found
        if names.get(row.peer_id) != ""
    ]


async def credited_names(session: Session, peers: Sequence[str]) -> dict[str, str | None]:
    """The first peers' display names, or else their machines'; "" for one that has opted out."""
    named = list(peers[:LISTS_ASKED_MAX])  # nobody knows if the others have opted out
    machines = await machine_names(session) if named else {}
    return {peer: machines.get(peer) for peer in named} | await find_names(session, peers)


def measure_of_shares(has_rounds: bool) -> str:
    """Shares are of the samples trained in rounds, or without rounds of the operations."""
    return "samples" if has_rounds else "flops_per_sample"


def shares_of(rows: Sequence[Mapping[str, Any]]) -> list[float]:
    """Each row's share of the work."""
    measure = measure_of_shares(any(row.get("samples") for row in rows))
    whole = sum(row.get(measure, 0) for row in rows) or 1
    return [row.get(measure, 0) / whole for row in rows]


def as_csv(rows: Sequence[Mapping[str, Any]]) -> str:
    """Formats credits as CSV."""
    file = io.StringIO()
    table = csv.DictWriter(file, ("name", "peer_id", *_counts_in(rows)), lineterminator="\n")
    table.writeheader()
    table.writerows({**row, "name": cell(row["name"] or "")} for row in rows)
    return file.getvalue()


def _counts_in(rows: Sequence[Mapping[str, Any]]) -> tuple[str, ...]:
    return (*COUNTS, *ROUND_COUNTS) if any("updates" in row for row in rows) else COUNTS


async def _inherited(session: Session, data_dir: Path, network_id: str) -> list[dict[str, Any]]:
    """Returns the credits that a fork inherited from the original network."""
    try:
        charter_id = await charters.default_id(session, data_dir)
    except UsageError:
        return []
    lists = await find(session, charter_id)
    last = lists.newest(charter_id).service
    if last is None or network_id not in last.networks:
        return []
    for version in await find_all(session, lists, last):
        if version.charter is not None and version.charter.HasField("origin"):
            found = version.charter.origin.credits
            return [{name: getattr(row, name) for name in ("peer_id", *COUNTS)} for row in found]
    return []
