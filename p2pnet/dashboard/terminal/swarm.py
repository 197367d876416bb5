"""Renders the view model as the text and JSON of `p2pnet top`. Sans-I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from p2pnet.base.keys import short
from p2pnet.base.text import clock_time, counted
from p2pnet.base.units import format_size
from p2pnet.dashboard.local_view import REACH
from p2pnet.dashboard.view_model import Step, highest

MEMBERS_SHOWN = 500
CURVE_MAX = 10  # characters
_BARS = "▁▂▃▄▅▆▇█"
_HERE = ("alive", "suspect")


@dataclass(frozen=True, slots=True)
class Network:
    """The lines for one network: its heading, remarks, and VNodes by id."""

    network_id: str
    line: str
    remarks: Sequence[str]
    vnodes: Mapping[str, str]


def is_complete(view: Mapping[str, Any]) -> bool:
    """Whether every part of the view model has arrived at least once."""
    if not {"members", "mine", "events", "networks"} <= view.keys():
        return False
    return all(
        f"steps/{network_id}" in view or _is_lost(view, network_id)
        for network_id in view["networks"]
    )


def _is_lost(view: Mapping[str, Any], network_id: str) -> bool:
    known = view.get(f"network/{network_id}")
    return known is not None and known["state"] == "no orchestrator"


# Text


def headline(view: Mapping[str, Any]) -> str:
    """Returns this node's name and the swarm's size, or a notice that the data is stale."""
    members = view.get("members", ())
    me = next((member["name"] for member in members if member["me"]), "")
    if view.get("trouble"):
        return "The node does not answer: showing its last known state"
    if not me:
        return "Connecting to the node…"
    return f"This node is {me}, in a swarm of {len(_here(view))}"


def _here(view: Mapping[str, Any]) -> dict[str, str]:
    """The labels of the live members, by peer id."""
    return {
        member["id"]: member["name"]
        for member in view.get("members", ())
        if member["state"] in _HERE
    }


def networks(view: Mapping[str, Any]) -> list[Network]:
    """Returns the networks known so far, with those in training first."""
    known = [key for key in view.get("networks") or () if view.get(f"network/{key}")]
    known.sort(key=lambda key: view[f"network/{key}"]["state"] != "training")
    return [_network(view, key) for key in known if view.get(f"graph/{key}")]


def _network(view: Mapping[str, Any], network_id: str) -> Network:
    network, graph = view[f"network/{network_id}"], view[f"graph/{network_id}"]
    steps, here = view.get(f"steps/{network_id}") or [], _here(view)
    training = network.get("training") or {}
    job = training if training.get("state") in ("running", "waiting") else {}
    progress = job.get("progress") or f"step {network['step']:,}"
    heading = [f"{network['name']}  {network['state']}, {progress}"]
    if rounds := training.get("rollouts"):
        heading += [_curve("reward", [reward for _, reward, _, _ in rounds], 1.0)]
        heading += [f"{rounds[-1][2]:.1f} tokens a reply, {rounds[-1][3]:.0%} without signal"]
    else:
        heading += [_curve("loss", [loss for _, loss, _ in steps])]
        heading += [_curve("accuracy", [right for _, _, right in steps], 1.0)]
    summary = f"Orchestrated by {here.get(network['orchestrator'], short(network['orchestrator']))}"
    if network["orchestrator"] not in here:
        summary += ", which is gone"
    summary += f"; committed up to step {network['committed_step']:,}"
    if bytes_per_s := sum(rate for _, _, rate in view.get(f"traffic/{network_id}") or ()):
        summary += f"; {format_size(bytes_per_s)}/s between hosts"
    faulty = [
        f"{short(entry['peer_id'])} returned a wrong result in step {entry['step']}, and is in "
        f"quarantine until step {entry['until_step']}"
        for entry in view.get(f"quarantine/{network_id}") or ()
    ]
    wide = max(len(vnode["id"]) for vnode in graph)
    remarks = [summary, *_scores(training), network["detail"], *faulty]
    remarks += [job.get("setback"), job.get("advice")]
    vnodes = {
        row["id"]: f"{row['id']:{wide}}  {_where(network, row['id'], here)}  {row['type']}"
        for row in graph
    }
    return Network(network_id, "  ".join(filter(None, heading)), [*filter(None, remarks)], vnodes)


def _scores(training: Mapping[str, Any]) -> Iterator[str]:
    """Yields the latest validation scores and the best step."""
    if scores := training.get("scores"):
        step, loss, accuracy = scores[-1]
        figures = f"loss {'unknown' if loss is None else f'{loss:.3g}'}"
        if "rollouts" in training and loss is not None:
            figures = f"reward {1 - loss:.3g}"
        figures += "" if accuracy is None else f", accuracy {accuracy:.3g}"
        yield f"Validation after step {step:,}: {figures}; best after step {training['best']:,}"
        if training["export"]:
            yield f"Its best weights: {training['export']}"


def _where(network: Mapping[str, Any], vnode: str, here: Mapping[str, str]) -> str:
    host, *replicas = network["hosts"].get(vnode) or [""]
    where = here.get(host, "its host is gone")
    return f"{where} and {len(replicas)} more" if replicas else where


def _curve(what: str, values: Sequence[float | None], fixed_top: float = 0.0) -> str:
    """Returns the last value and a sparkline, or "" without values."""
    known = [value for value in values if value is not None]
    if not known:
        return ""
    top = fixed_top or highest(known) or 1.0
    low = min(known) if not fixed_top and top / 2 < min(known) < max(known) else 0.0
    count = min(CURVE_MAX, len(known))
    shown = [known[(place + 1) * len(known) // count - 1] for place in range(count)]
    bars = (min(len(_BARS) - 1, int((value - low) / (top - low) * len(_BARS))) for value in shown)
    return f"{what} {known[-1]:.3g} " + "".join(_BARS[max(0, bar)] for bar in bars)


def members(view: Mapping[str, Any]) -> list[str]:
    """Returns a line for each member: name, state, reachability, round-trip time and usage."""
    rows = view.get("members", ())
    more = len(rows) - MEMBERS_SHOWN
    width = max(16, *(len(row["name"]) + 6 * row["me"] for row in rows[:MEMBERS_SHOWN]), 0)
    lines = [_member(row, width) for row in rows[:MEMBERS_SHOWN]]
    return [*lines, f"and {more:,} more"] if more > 0 else lines


def _member(member: Mapping[str, Any], width: int) -> str:
    name = f"{member['name']} (you)" if member["me"] else member["name"]
    if member["state"] not in _HERE:
        return f"{name:{width}} {member['state']}"
    state = "paused" if member["paused"] else member["state"]
    trip = "" if member["round_trip_ms"] is None else f"{member['round_trip_ms']:g} ms"
    used = f"{counted(member['vnodes'], 'VNode')}, {format_size(member['memory_used_bytes'])}"
    hosts = used if member["vnodes"] else ""
    return f"{name:{width}} {state:8} {member['reach']:14} {trip:>8}  {hosts}".rstrip()


def events(view: Mapping[str, Any]) -> list[str]:
    """Returns the events that are not routine, newest first."""
    notable = [event for event in view.get("events", ()) if not event["routine"]]
    return [f"{clock_time(event['ms'])}  {event['text']}" for event in reversed(notable)]


def history(entries: Mapping[str, Any]) -> list[str]:
    """Renders a VNode's history from `history_of`."""
    lines = []
    for row in entries["rows"]:
        more = f"by {row['by']}"
        if row["epoch"]:
            more = f"claim {row['epoch']}, {more}"
        if row["commits"]:
            more += f"; {counted(row['commits'], 'commit')}"
            more += f", the last of step {row['last_commit']:,}"
        lines += [row["what"], f"    {more}"]
    return lines


# JSON


def snapshot(view: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the output of `p2pnet top --json`, which uses the same keys as other commands."""
    mine = view.get("mine") or {"hosted": [], "today": {}}
    shown = [key for key in view.get("networks") or () if view.get(f"network/{key}")]
    return {
        "members": [
            {
                "peer_id": member["id"],
                "name": member["machine"],
                "state": member["state"],
                "reach": _REACH.get(member["reach"], ""),
                "round_trip_s": member["round_trip_ms"] and member["round_trip_ms"] / 1000,
                "vnodes": member["vnodes"],
                "paused": member["paused"],
            }
            for member in view.get("members", ())
        ],
        "networks": [_network_json(view, key) for key in shown],
        "events": [
            {"event": row["event"], "at": row["at"], "wall_ms": row["ms"], "text": row["text"]}
            for row in view.get("events", ())
        ],
        "hosted": mine["hosted"],
        "today": mine["today"],
    }


_REACH = {words: reach for reach, words in REACH.items()}


def _network_json(view: Mapping[str, Any], network_id: str) -> dict[str, Any]:
    network = view[f"network/{network_id}"]
    training = network.get("training") or {}
    types = {vnode["id"]: vnode["type"] for vnode in view.get(f"graph/{network_id}") or ()}
    return {
        "network_id": network_id,
        **{name: network[name] for name in ("name", "state", "detail", "step", "committed_step")},
        "orchestrator": network["orchestrator"],
        "vnodes": [
            {"vnode": vnode, "type": types.get(vnode, ""), "peer_id": host, "standbys": replicas}
            for vnode, (host, *replicas) in network["hosts"].items()
        ],
        "steps": _steps_json(view.get(f"steps/{network_id}") or ()),
        "traffic": [
            {"from": source, "to": vnode, "bytes_per_s": rate}
            for source, vnode, rate in view.get(f"traffic/{network_id}") or ()
        ],
        "quarantine": view.get(f"quarantine/{network_id}") or [],
        "scores": _steps_json(training.get("scores", ())),
        "best": training.get("best"),
    }


def _steps_json(steps: Sequence[Step]) -> list[dict[str, Any]]:
    return [{"step": step, "loss": loss, "accuracy": accuracy} for step, loss, accuracy in steps]
