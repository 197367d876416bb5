"""The view model: the swarm's state as JSON that is ready to draw. Sans-I/O.

The dashboard (`dashboard.js`) and `p2pnet top --json` depend on these keys.
"""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from typing import Any

from p2pnet.base.keys import short
from p2pnet.dashboard.local_view import pick
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import TARGET
from p2pnet.inspection.describe import fields
from p2pnet.inspection.network_json import status_json
from p2pnet.inspection.node_events import NodeEvent
from p2pnet.log.jobs import begun
from p2pnet.v1 import orchestrator_pb2, pnode_pb2

POINTS_MAX = 240  # per curve

Step = tuple[int, float | None, float | None]
"""A decided step, its loss and its accuracy."""


def graph_of(graph: CompiledGraph) -> list[dict[str, Any]]:
    """Returns the VNodes in topological order, each with its drawing column and its inputs."""
    columns: dict[str, int] = {}
    rows = []
    for vnode in graph.vnodes():
        entries = [graph.node(entry) for entry in graph.entries(vnode)]
        refs = (ref for entry_node in entries for ref in entry_node.inputs if ref != TARGET)
        sources = dict.fromkeys(graph.home(ref) for ref in refs if ref not in graph.inputs)
        sources.pop(vnode, None)
        # An entry with tied weights also has inputs from later VNodes.
        before = columns.keys() if vnode == graph.loss.id else columns.keys() & sources
        column = columns[vnode] = 1 + max((columns[source] for source in before), default=-1)
        rows.append({"id": vnode, "type": entries[0].type, "from": list(sources), "column": column})
    return rows


def traffic_of(
    traffic: Iterable[pnode_pb2.EdgeTraffic], graph: Sequence[Mapping[str, Any]]
) -> list[tuple[str, str, float]]:
    """Returns the edges of `graph_of` that cross hosts, busiest first, with two-way bytes/s."""
    drawn = {(source, row["id"]) for row in graph for source in row["from"]}
    sums: dict[tuple[str, str], float] = {}
    for flow in traffic:
        edge, back = (flow.source, flow.vnode), (flow.vnode, flow.source)
        edge = edge if edge in drawn else back
        if edge in drawn and 0 < flow.bytes_per_s < math.inf:
            sums[edge] = sums.get(edge, 0.0) + flow.bytes_per_s
    rows = [(*edge, float(f"{rate:.2g}")) for edge, rate in sums.items()]
    return sorted(rows, key=lambda row: (-row[2], row))


def network_of(reply: orchestrator_pb2.StatusReply, graph: CompiledGraph) -> dict[str, Any]:
    """Returns a network's state and the hosts of its VNodes."""
    from p2pnet.data.fitting import reads_tokens  # loads numpy

    status = status_json(reply, graph)
    return {
        "id": status["network_id"],
        **pick(status, "name state detail epoch step committed_step orchestrator learning"),
        "hosts": {row["vnode"]: [row["peer_id"], *row["standbys"]] for row in status["vnodes"]},
        "errors": {row["vnode"]: row["error"] for row in status["vnodes"] if row["error"]},
        "training": _training_of(reply),
        "trainable": graph.trainable,
        "is_language_model": reads_tokens(graph),
        "model_files": graph.tokenizer,
        "verification": status["verification"],
        "round": [trainer.host for trainer in reply.round.trainers if not trainer.why],
        "volunteers": [
            fields(row, "peer_id standing why until_ms") for row in reply.volunteers.peers
        ],
    }


def _training_of(reply: orchestrator_pb2.StatusReply) -> dict[str, Any] | None:
    """Returns the last job or run that is recorded in the log, with its validation scores."""
    from p2pnet.inspection.job_json import export_of, job_json

    job = job_json(reply)
    if job is None:
        return None
    begin = begun(reply.job.begin)
    return {
        **pick(job, "state epochs steps seconds_left steps_done progress setback advice"),
        "after_step": int(begin.after_step),
        "scores": [
            (score["step"], _number(score["loss"]), score["accuracy"]) for score in job["scores"]
        ],
        "best": None if job["best"] is None else job["best"]["step"],
        "export": export_of(job) or "",
        **({"rollouts": list(map(_round_of, job["rollouts"]))} if "rollouts" in job else {}),
    }


def _round_of(rollouts: Mapping[str, Any]) -> tuple[float | None, ...]:
    figures = (_number(rollouts[key]) for key in ("reward", "reply_length", "without_signal"))
    return rollouts["step"], *(figure and round(figure, 4) for figure in figures)


def jobs_shown(state: Mapping[str, Any] | None) -> list[Mapping[str, Any]]:
    """Returns the jobs in `community/state` that are under way, or else the last one."""
    return [job for job in state["jobs"] or [state["last_job"]] if job] if state else []


def highest(values: Sequence[float]) -> float:
    """Returns the top of a curve's scale, ignoring single outliers (a median filter of width 3)."""
    threes = zip(values, values[1:], values[2:], strict=False)
    return max(values[0], min(values[-2:]), *(sorted(three)[1] for three in threes))


def curve(steps: Sequence[Step]) -> list[Step]:
    """Downsamples steps to at most POINTS_MAX points by averaging neighbours."""
    share = math.ceil(len(steps) / POINTS_MAX) or 1
    # Group by step number, so that a point does not change when later steps arrive.
    groups = [list(group) for _, group in groupby(steps, lambda step: step[0] // share)]
    return [
        (group[-1][0], _mean(loss for _, loss, _ in group), _mean(right for _, _, right in group))
        for group in groups
    ]


def logged_steps(status: orchestrator_pb2.StatusReply) -> list[Step]:
    """Returns the loss curve that a network's log has of its last job."""
    points = sorted(status.job.loss_curve.items())[-POINTS_MAX:]
    return [(step, _mean([_number(loss)]), None) for step, loss in points]


def whole_curve(seen: Sequence[Step], logged: Sequence[Step]) -> list[Step]:
    """Like `curve`, with the logged points where steps are missing, such as before a takeover."""
    numbers = [step for step, _, _ in seen]
    missing, start = [], 0
    # A round's steps have the same loss, and only its last one has an event.
    for _, same in groupby(logged, key=lambda point: point[1]):
        *_, point = same
        if bisect(numbers, start) == bisect(numbers, point[0]):
            missing.append(point)
        start = point[0]
    return sorted([*curve(seen), *missing], key=lambda point: point[0])


def _mean(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return float(f"{math.fsum(known) / len(known):.5g}") if known else None


def step_of(event: NodeEvent) -> Step | None:
    """Parses a `decided` event; returns None for any other event or an unknown format."""
    step, loss, accuracy = (event.fields.get(name) for name in ("step", "loss", "accuracy"))
    if event.event != "decided" or not isinstance(step, int):
        return None
    return step, _number(loss), _number(accuracy)


def _number(value: object) -> float | None:
    return float(value) if isinstance(value, (int, float)) and math.isfinite(value) else None


def history_of(explained: Mapping[str, Any]) -> dict[str, Any]:
    """Returns one VNode's history, newest first, from the output of `p2pnet explain --json`."""
    rows = []
    for row in reversed(explained["history"]):
        if not row["counts"]:
            what = f"A void entry by {_name(row['orchestrator'])}: {row['void']}"
        elif row["kind"] != "claim":
            what = f"The network was {row['reason']}"
        elif row["from"]:
            what = f"Moved from {_name(row['from'])} to {_name(row['host'])}: {row['reason']}"
        else:
            what = f"On {_name(row['host'])}: {row['reason']}"
        commits = row["commits"]
        rows.append(
            {
                "epoch": row["epoch"],
                "what": what,
                "by": _name(row["orchestrator"]),
                "commits": len(commits),
                "last_commit": commits[-1] if commits else None,
            }
        )
    return {"network": explained["name"], "vnode": explained["vnode"], "rows": rows}


def _name(peer_id: str | None) -> str:
    return "an unknown peer" if peer_id is None else short(peer_id)
