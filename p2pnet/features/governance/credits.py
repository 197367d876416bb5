"""Who has computed for a network, by the names that they chose, and also before a fork."""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.text import cell
from p2pnet.client.inspection.explain import read_log
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.signed_lists import find, find_all, find_names, publish
from p2pnet.errors import UsageError
from p2pnet.features.governance import charters
from p2pnet.features.verification import verdicts
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.net import identity
from p2pnet.records.display_names import choose

COUNTS = "steps", "flops_per_sample", "stored_bytes"
COLUMNS = "name", "peer_id", *COUNTS


async def choose_name(session: Session, data_dir: Path, name: str) -> None:
    """Says how the local node wants to be called; "": that it wants to be left out."""
    await publish(session, choose(identity.load(data_dir / "identity"), name, wall_ms()))


async def credits(session: Session, data_dir: Path, network: NetworkInfo) -> list[dict[str, Any]]:
    """What `p2pnet credits --json` prints; `data_dir` says in which charter this user takes part.

    Raises:
        RemoteError: the network's log cannot be read.
    """
    graph = CompiledGraph.from_json((await session.status(network)).graph)
    rows = verdicts.credits(await read_log(session, network), graph)
    total: dict[str, dict[str, int]] = {}
    for row in (*rows, *await _before(session, data_dir, network.network_id)):
        sums = total.setdefault(str(row["peer_id"]), dict.fromkeys(COUNTS, 0))
        for count in COUNTS:
            sums[count] += int(row[count])
    most = sorted(total, key=lambda it: (-total[it]["flops_per_sample"], it))
    names = await find_names(session, most)
    return [
        {"peer_id": it, **total[it], "name": names.get(it)} for it in most if names.get(it) != ""
    ]


def as_csv(rows: Sequence[Mapping[str, Any]]) -> str:
    """The same for spreadsheets."""
    file = io.StringIO()
    table = csv.DictWriter(file, COLUMNS, lineterminator="\n")
    table.writeheader()
    table.writerows({**row, "name": cell(row["name"] or "")} for row in rows)
    return file.getvalue()


async def _before(session: Session, data_dir: Path, network_id: str) -> list[dict[str, Any]]:
    """What hosts had done for the network that this one was forked from."""
    try:
        charter_id = charters.chosen_id(data_dir)
    except UsageError:
        return []
    lists = await find(session, charter_id)
    last = lists.newest(charter_id).service
    if last is None or network_id not in last.networks:
        return []
    for each in await find_all(session, lists, last):
        if each.charter is not None and each.charter.HasField("origin"):
            found = each.charter.origin.credits
            return [{name: getattr(it, name) for name in ("peer_id", *COUNTS)} for it in found]
    return []
