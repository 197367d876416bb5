"""`p2pnet status` fits on a screen, however large the network is."""

from __future__ import annotations

from typing import Any

from small_network import small_graph

from p2pnet.cli.status import MOVES_LISTED_MAX, _status_text
from p2pnet.inspection.network_json import status_json
from p2pnet.v1.orchestrator_pb2 import StatusReply


def lines_for(vnodes: int, moves: int = 0) -> list[str]:
    """The status of VNodes on two hosts, with replicas on a third. Each move is of ten VNodes."""
    shown: dict[str, Any] = status_json(StatusReply(name="big", graph=small_graph().to_json()))
    shown |= {"lr": None, "job": None, "data": None}
    shown["vnodes"] = [
        {"vnode": f"v{n}", "peer_id": "AB"[n % 2], "standbys": ["C"], "lanes": {}, "step": 7 + n}
        for n in range(vnodes)
    ]
    shown["relocations"] = [
        {"vnode": f"v{n}", "to": "A", "epoch": term, "reason": f"reason {term}"}
        for term in range(moves)
        for n in range(10)
    ]
    return [" ".join(line.split()) for line in _status_text(shown)][3:]


def test_small_network_lists_every_vnode() -> None:
    assert lines_for(2) == ["v0 A step 7", "C replica", "v1 B step 8", "C replica"]


def test_large_network_is_summarized_by_host() -> None:
    assert lines_for(241) == [
        "121 VNodes A step 7: v0, …",
        "120 VNodes B step 8: v1, …",
        "241 VNodes C replica",
        "`p2pnet whereis big` lists all 241 VNodes.",
    ]


def test_only_the_last_moves_are_listed() -> None:
    lines = lines_for(0, moves=100)
    assert len(lines) == 1 + MOVES_LISTED_MAX
    assert lines[0] == "95 earlier moves: see --json"
    assert lines[-1] == "moved: 10 VNodes to A: reason 99"
