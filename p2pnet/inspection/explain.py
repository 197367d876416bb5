"""Reads a network's log, and explains from it why VNodes are placed where they are.

The log records every decision, signed by the orchestrator: who made it, where VNodes were placed,
and why. Each entry is verified. Results are the dicts that `p2pnet explain --json` prints, and
scripts depend on their keys.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import Any

from google.protobuf.message import DecodeError

from p2pnet.client.log_reading import (
    VerifiedEntry,
    check_log,
    entries_of,
)
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.log.entries import placement_of
from p2pnet.log.history import History
from p2pnet.log.verdicts import is_lift
from p2pnet.v1 import log_pb2


def vnode_history(checked: Sequence[VerifiedEntry], vnode: str) -> list[dict[str, Any]]:
    """Returns a row for each claim, with the VNode's host, and for each void entry."""
    rows: list[dict[str, Any]] = []
    before: str | None = None
    term = 0
    for item in checked:
        row = _row(item)
        if row["kind"] == "claim":
            if row["epoch"] != term + 1:
                before = None  # lost to log compaction
            host = placement_of(item.entry.claim).get(vnode)
            rows.append({**row, "host": host, "from": None, "commits": []})
            if item.void:
                continue
            if before is not None and host != before:
                rows[-1]["from"] = before
            before, term = host, row["epoch"]
        elif item.void or row["kind"] == "closing":
            rows.append({**row, "host": None, "from": None, "commits": []})
        elif row["kind"] == "commit":
            last = next(r for r in reversed(rows) if r["kind"] == "claim" and r["counts"])
            last["commits"].append(item.entry.commit.step)
    return rows


def network_history(
    checked: Sequence[VerifiedEntry], kept: Container[int] = ()
) -> list[dict[str, Any]]:
    """Returns a row for each entry. A claim's row lists the VNodes that it moved.

    `kept` has the steps of the commits that peers still keep.
    """
    rows: list[dict[str, Any]] = []
    before: Mapping[str, str] = {}
    term = 0
    for item in checked:
        row = _row(item)
        if row["kind"] == "claim":
            if row["epoch"] != term + 1:
                before = {}  # lost to log compaction
            placement = placement_of(item.entry.claim)
            moved = [
                {"vnode": vnode, "from": before.get(vnode), "to": host}
                for vnode, host in placement.items()
                if before.get(vnode) != host
            ]
            row |= {"hosts": list(item.entry.claim.hosts), "moved": moved}
            if not item.void:
                before, term = placement, row["epoch"]
                if item.entry.claim.HasField("from_step"):
                    _undo(rows, item.entry.claim.from_step)
        elif row["kind"] == "commit":
            commit = item.entry.commit
            row |= {"step": commit.step, "feeder": commit.feeder or None, "undone": False}
            row |= {"kept": row["counts"] and commit.step in kept}
        elif row["kind"] == "verdict":
            row |= {"step": item.entry.verdict.step, "host": item.entry.verdict.host}
            row |= {"lifted": True} if is_lift(item.entry.verdict) else {}
        elif row["kind"] == "job":
            terms = log_pb2.JobTerms.FromString(item.entry.job.terms.payload)
            said = {"begin": "begun", "end": terms.end.state, "score": "judged"}
            row |= {"state": said.get(terms.WhichOneof("what") or "", "terms")}
        rows.append(row)
    return rows


def _undo(rows: list[dict[str, Any]], from_step: int) -> None:
    """Marks the commits that a claim rolled back: those after `from_step`."""
    for row in rows:
        if row["kind"] == "commit" and row["step"] > from_step:
            row |= {"undone": True, "kept": False}


async def explain(session: Session, text: str) -> dict[str, Any]:
    """Returns the history of a NETWORK, or the history and current host of a NETWORK/VNODE.

    Raises:
        NotFoundError: there is no such network or VNode.
        RemoteError: the log cannot be read.
    """
    name, _, vnode = text.partition("/")
    network = await session.find(name)
    if vnode:
        network.check_has(vnode)
    history = History(network.network_id)
    checked = check_log(network.network_id, await entries_of(session, network), history)
    about = {"network_id": network.network_id, "name": network.name}
    if not vnode:
        return {**about, "history": network_history(checked, history.restorable)}
    rows = vnode_history(checked, vnode)
    now = await _now(session, network, vnode, _last_commit(checked))
    return {**about, "vnode": vnode, "history": rows, "now": now}


async def _now(
    session: Session, network: NetworkInfo, vnode: str, commit: log_pb2.Commit | None
) -> dict[str, Any]:
    rows = await session.where_is(network, (vnode,))
    state = None if commit is None else commit.states.get(vnode)
    return {
        "host": rows[0].peer_id if rows else None,
        "epoch": rows[0].term if rows else None,
        "expires_in_s": rows[0].expires_in_s if rows else None,
        "committed_step": None if commit is None else commit.step,
        "state_digest": None if state is None else state.digest.hex(),
    }


def _last_commit(checked: Sequence[VerifiedEntry]) -> log_pb2.Commit | None:
    kept = [item.entry.commit for item in checked if _kind(item) == "commit" and not item.void]
    return kept[-1] if kept else None


def _kind(item: VerifiedEntry) -> str:
    return item.entry.WhichOneof("what") or ""


def _row(item: VerifiedEntry) -> dict[str, Any]:
    entry, kind = item.entry, _kind(item)
    term = {"claim": entry.claim.term, "commit": entry.commit.term}.get(kind)
    return {
        "slot": entry.slot,
        "kind": kind,
        "epoch": term,
        "orchestrator": item.signer or (entry.claim.orchestrator if kind == "claim" else None),
        "reason": _reason(entry, kind),
        "signature_ok": bool(item.signer),
        "counts": not item.void,
        "void": item.void,
        "keepers": list(entry.log_replicas),
    }


def _reason(entry: log_pb2.LogEntry, kind: str) -> str:
    if kind == "claim":
        return str(entry.claim.reason)
    if kind != "closing":
        return ""
    try:
        said = log_pb2.Cancellation.FromString(entry.closing.cancellation.payload).reason
    except DecodeError:  # the entry is then void, and its row has the reason
        said = ""
    return f"ended by its owner: {said}" if said else "ended by its owner"
