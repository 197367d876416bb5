"""Credits over all networks of a community: its earlier generations too. Sans-I/O."""

from __future__ import annotations

from collections.abc import Iterable

from p2pnet.errors import MalformedError
from p2pnet.graph.compiler import from_json
from p2pnet.log.credits import credits
from p2pnet.log.history import History
from p2pnet.log.scores import known_entries
from p2pnet.records.manifest import community_of
from p2pnet.v1.log_pb2 import Credit

COUNTS = "steps", "flops_per_sample", "stored_bytes"
ROUND_COUNTS = "updates", "samples", "replays"  # only where a community has trained in rounds


def current_logs(community_id: str, histories: Iterable[History]) -> list[History]:
    """A community's logs, without those that were moved: their successors inherit the credits."""
    own = [log for log in histories if log.manifest and community_of(log.manifest) == community_id]
    moved = {each for log in own for each in log.lineage[1:]}
    return [log for log in own if log.network_id not in moved]


def credits_in(history: History) -> list[Credit]:
    """The credits of one replicated log, which has no void entries."""
    if history.genesis is None or history.commit is None or not history.commit.step:
        return []
    try:
        graph = from_json(history.genesis.graph)
    except MalformedError:  # a graph from another version
        return []
    return credits(known_entries(history), graph)


def by_peer(found: Iterable[Credit]) -> dict[str, Credit]:
    """Adds up each peer's credits."""
    grouped: dict[str, list[Credit]] = {}
    for credit in found:
        grouped.setdefault(credit.peer_id, []).append(credit)
    return {peer: summed(rows, peer) for peer, rows in grouped.items()}


def summed(found: Iterable[Credit], peer_id: str = "") -> Credit:
    """Adds up credits. A count stops at the largest value that the wire can hold."""
    rows, total = list(found), Credit(peer_id=peer_id)
    for name in (*COUNTS, *ROUND_COUNTS):
        setattr(total, name, min(sum(getattr(row, name) for row in rows), 2**64 - 1))
    return total
