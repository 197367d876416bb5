"""A sample view model, as `p2pnet.dashboard.watcher` produces it."""

from __future__ import annotations

from typing import Any

NET = "0" * 32
A, B, GONE = ("12D3KooW" + letter * 44 for letter in "ABG")


def member(peer_id: str, **more: Any) -> dict[str, Any]:
    """Returns an ordinary idle member."""
    return {
        "id": peer_id, "name": "…" + peer_id[-8:], "machine": "", "me": False, "state": "alive",
        "reach": "directly", "round_trip_ms": None, "paused": False, "vnodes": 0, "cpus": 2.0,
        "memory_bytes": 4 << 30, "memory_used_bytes": 0, **more,
    }  # fmt: skip


def event(at: int, text: str, **more: Any) -> dict[str, Any]:
    """Returns an event row."""
    fields = {"at": str(at), "ms": at, "event": "placed", "text": text, "routine": False}
    return {**fields, **more}


VIEW: dict[str, Any] = {
    "members": [
        member(A, me=True, vnodes=1, memory_used_bytes=2 << 20),
        member(B, reach="through relays", round_trip_ms=12.0, paused=True),
        member(GONE, state="failed"),
    ],
    "mine": {"hosted": [], "today": {"steps": 3}},
    "events": [event(1, "the first"), event(2, "tick", routine=True), event(3, "the last")],
    "networks": [NET],
    f"network/{NET}": {
        "id": NET, "name": "digits", "state": "training", "detail": "it waits for a host",
        "step": 1204, "committed_step": 1200, "orchestrator": A,
        "hosts": {"fc1": [A], "act1": [B, A], "loss": [GONE]},
    },
    f"graph/{NET}": [
        {"id": "fc1", "type": "Linear"}, {"id": "act1", "type": "ReLU"},
        {"id": "loss", "type": "MSELoss"},
    ],
    f"steps/{NET}": [[1, 1.0, 0.25], [2, 0.625, 0.5], [3, 0.5, 0.75]],
    f"traffic/{NET}": [["fc1", "act1", 2048.0], ["act1", "loss", 1024.0]],
    f"quarantine/{NET}": [{"peer_id": B, "step": 7, "until_step": 99, "times": 1}],
}  # fmt: skip
