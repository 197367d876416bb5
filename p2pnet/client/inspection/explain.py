"""Explains from a network's log why its VNodes are where they are.

The log has every decision: who made it, where VNodes were placed, and why, signed by the
orchestrator. Each entry is verified. Results are the dicts that `p2pnet explain --json` prints;
scripts depend on their keys.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import DecodeError

from p2pnet.base import keys
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import ForgedError, MalformedError, NotFoundError
from p2pnet.log.entries import parse_entry, placement_of
from p2pnet.log.history import History
from p2pnet.v1 import common_pb2, control_pb2, log_pb2


@dataclass(frozen=True, slots=True)
class Checked:
    """An entry, its signer ("" if the signature is invalid), and why it is void, or ""."""

    entry: log_pb2.LogEntry
    signer: str
    void: str


def check_log(
    network_id: str, entries: Sequence[common_pb2.Signed], history: History | None = None
) -> list[Checked]:
    """Checks entries in order; stops after the first that cannot belong to this log.

    `history`: an empty one, to which they are added.

    Raises:
        MalformedError: `network_id` is invalid, or an entry cannot be parsed.
    """
    history = history or History(network_id)
    checked: list[Checked] = []
    for signed in entries:
        entry = parse_entry(signed)
        try:
            signer = keys.verify(keys.LOG_ENTRY, signed)
        except (ForgedError, MalformedError) as error:
            return [*checked, Checked(entry, "", str(error))]
        try:
            void = history.add(signed)
        except (ForgedError, MalformedError) as error:
            return [*checked, Checked(entry, signer, str(error))]
        if not checked and entry.HasField("checkpoint"):  # what is before it is forgotten
            checked = [
                Checked(parse_entry(kept), keys.peer_id_of(kept.public_key), "")
                for kept in entry.checkpoint.entries
            ]
        checked.append(Checked(entry, signer, void))
    return checked


def vnode_history(checked: Sequence[Checked], vnode: str) -> list[dict[str, Any]]:
    """All claims with the VNode's host in each, and all void entries."""
    rows: list[dict[str, Any]] = []
    before: str | None = None
    term = 0
    for each in checked:
        row = _row(each)
        if row["kind"] == "claim":
            if row["epoch"] != term + 1:
                before = None  # forgotten
            host = placement_of(each.entry.claim).get(vnode)
            rows.append({**row, "host": host, "from": None, "commits": []})
            if each.void:
                continue
            if before is not None and host != before:
                rows[-1]["from"] = before
            before, term = host, row["epoch"]
        elif each.void or row["kind"] == "closing":
            rows.append({**row, "host": None, "from": None, "commits": []})
        elif row["kind"] == "commit":
            last = next(r for r in reversed(rows) if r["kind"] == "claim" and r["counts"])
            last["commits"].append(each.entry.commit.step)
    return rows


def network_history(checked: Sequence[Checked], kept: Container[int] = ()) -> list[dict[str, Any]]:
    """All entries, and whether they count; claims with the VNodes that they moved.

    `kept`: the steps of commits whose states are kept.
    """
    rows: list[dict[str, Any]] = []
    before: Mapping[str, str] = {}
    term = 0
    for each in checked:
        row = _row(each)
        if row["kind"] == "claim":
            if row["epoch"] != term + 1:
                before = {}  # forgotten
            placement = placement_of(each.entry.claim)
            moved = [
                {"vnode": vnode, "from": before.get(vnode), "to": host}
                for vnode, host in placement.items()
                if before.get(vnode) != host
            ]
            row |= {"hosts": list(each.entry.claim.hosts), "moved": moved}
            if not each.void:
                before, term = placement, row["epoch"]
                _undo(rows, each.entry.claim.from_step)
        elif row["kind"] == "commit":
            commit = each.entry.commit
            row |= {"step": commit.step, "feeder": commit.feeder or None, "undone": False}
            row |= {"kept": row["counts"] and commit.step in kept}
        elif row["kind"] == "verdict":
            row |= {"step": each.entry.verdict.step, "host": each.entry.verdict.host}
        elif row["kind"] == "job":
            terms = log_pb2.JobTerms.FromString(each.entry.job.terms.payload)
            said = {"begin": "begun", "end": terms.end.state, "score": "judged"}
            row |= {"state": said.get(terms.WhichOneof("what") or "", "terms")}
        rows.append(row)
    return rows


def _undo(rows: list[dict[str, Any]], from_step: int) -> None:
    """A claim goes back to the commit of that step, if it is not 0."""
    for row in rows if from_step else ():
        if row["kind"] == "commit" and row["step"] > from_step:
            row |= {"undone": True, "kept": False}


async def read_log(session: Session, network: NetworkInfo) -> list[Checked]:
    """A network's log, checked as by `check_log`. Raises RemoteError if it cannot be read."""
    return check_log(network.network_id, await entries_of(session, network))


async def entries_of(session: Session, network: NetworkInfo) -> list[common_pb2.Signed]:
    """A network's log as it is. Raises RemoteError if it cannot be read."""
    request = control_pb2.LogRequest(network_id=network.network_id)
    return list((await session.ask_node(request)).entries)


async def history_of(session: Session, network: NetworkInfo) -> History:
    """What follows from a network's log; raises RemoteError if it cannot be read."""
    history = History(network.network_id)
    for signed in await entries_of(session, network):
        history.add(signed)
    return history


async def states_after(
    session: Session, network: NetworkInfo, step: int
) -> Mapping[str, common_pb2.BlobRef]:
    """The states of the commit of that step, as far as peers keep them.

    Raises:
        NotFoundError: they do not; says which steps there are.
        RemoteError: the log cannot be read.
    """
    commits = (await history_of(session, network)).restorable
    if step not in commits:
        steps = ", ".join(map(str, sorted(commits))) or "none"
        raise NotFoundError(
            f"peers do not keep the weights of {network.name} after step {step}, but of: {steps}"
        )
    return commits[step].states


async def explain(session: Session, text: str) -> dict[str, Any]:
    """The history of a NETWORK, or the history and present host of a NETWORK/VNODE.

    Raises:
        NotFoundError: no such network or VNode.
        RemoteError: its log cannot be read.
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
        "epoch": rows[0].epoch if rows else None,
        "expires_in_s": rows[0].expires_in_s if rows else None,
        "committed_step": None if commit is None else commit.step,
        "state_digest": None if state is None else state.digest.hex(),
    }


def _last_commit(checked: Sequence[Checked]) -> log_pb2.Commit | None:
    kept = [each.entry.commit for each in checked if _kind(each) == "commit" and not each.void]
    return kept[-1] if kept else None


def _kind(each: Checked) -> str:
    return each.entry.WhichOneof("what") or ""


def _row(each: Checked) -> dict[str, Any]:
    entry, kind = each.entry, _kind(each)
    term = {"claim": entry.claim.epoch, "commit": entry.commit.epoch}.get(kind)
    return {
        "slot": entry.slot,
        "kind": kind,
        "epoch": term,
        "orchestrator": each.signer or (entry.claim.orchestrator if kind == "claim" else None),
        "reason": _reason(entry, kind),
        "signature_ok": bool(each.signer),
        "counts": not each.void,
        "void": each.void,
        "keepers": list(entry.keepers),
    }


def _reason(entry: log_pb2.LogEntry, kind: str) -> str:
    if kind == "claim":
        return str(entry.claim.reason)
    if kind != "closing":
        return ""
    try:
        said = log_pb2.Cancellation.FromString(entry.closing.cancellation.payload).reason
    except DecodeError:  # then the entry is void, which says why
        said = ""
    return f"ended by its owner: {said}" if said else "ended by its owner"
