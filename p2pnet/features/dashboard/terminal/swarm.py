"""What `p2pnet top` shows, from the picture of `p2pnet.features.dashboard.watcher`, as text and as
JSON. Pure.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from p2pnet.base.keys import short
from p2pnet.base.text import clock_time, counted
from p2pnet.base.units import format_size
from p2pnet.features.dashboard.view_model import REACH
from p2pnet.features.dashboard.view_model import highest as picture_top

MEMBERS_SHOWN = 500
CURVE_MAX = 10  # characters
_BARS = "▁▂▃▄▅▆▇█"
_HERE = ("alive", "suspect")


@dataclass(frozen=True, slots=True)
class Network:
    """A network, remarks on it, and its VNodes by id; each a line."""

    network_id: str
    line: str
    remarks: Sequence[str]
    vnodes: Mapping[str, str]


def is_whole(picture: Mapping[str, Any]) -> bool:
    """Whether all that can be told has been told at least once."""
    if not {"members", "mine", "events", "networks"} <= picture.keys():
        return False
    return all(f"steps/{it}" in picture or _is_lost(picture, it) for it in picture["networks"])


def _is_lost(picture: Mapping[str, Any], network_id: str) -> bool:
    known = picture.get(f"network/{network_id}")
    return known is not None and known["state"] == "no orchestrator"


# In words


def headline(picture: Mapping[str, Any]) -> str:
    """Who this is, in which swarm, and whether that is up to date."""
    members = picture.get("members", ())
    me = next((it["name"] for it in members if it["me"]), "")
    if picture.get("trouble"):
        return "The node does not answer: this is the last that it said"
    if not me:
        return "Asking the node…"
    return f"This node is {me}, in a swarm of {len(_here(picture))}"


def _here(picture: Mapping[str, Any]) -> dict[str, str]:
    """The labels of the live members, by peer id."""
    return {it["id"]: it["name"] for it in picture.get("members", ()) if it["state"] in _HERE}


def networks(picture: Mapping[str, Any]) -> list[Network]:
    """The networks that are known by now; those in training come first."""
    known = [it for it in picture.get("networks") or () if picture.get(f"network/{it}")]
    known.sort(key=lambda it: picture[f"network/{it}"]["state"] != "training")
    return [_network(picture, it) for it in known if picture.get(f"graph/{it}")]


def _network(picture: Mapping[str, Any], network_id: str) -> Network:
    it, graph = picture[f"network/{network_id}"], picture[f"graph/{network_id}"]
    steps, here = picture.get(f"steps/{network_id}") or [], _here(picture)
    said = [f"{it['name']}  {it['state']}, step {it['step']:,}"]
    said += [_curve("loss", [loss for _, loss, _ in steps])]
    said += [_curve("accuracy", [right for _, _, right in steps], 1.0)]
    by = f"Orchestrated by {here.get(it['orchestrator'], short(it['orchestrator']))}"
    if it["orchestrator"] not in here:
        by += ", which is gone"
    by += f"; safe up to step {it['committed_step']:,}"
    if bytes_per_s := sum(rate for _, _, rate in picture.get(f"traffic/{network_id}") or ()):
        by += f"; {format_size(bytes_per_s)}/s between hosts"
    lies = [
        f"{short(lie['peer_id'])} has lied about step {lie['step']}, and gets nothing of this "
        f"network until step {lie['until_step']}"
        for lie in picture.get(f"quarantine/{network_id}") or ()
    ]
    wide = max(len(vnode["id"]) for vnode in graph)
    return Network(
        network_id,
        "  ".join(filter(None, said)),
        [by, *_scores(it.get("training") or {}), *filter(None, [it["detail"]]), *lies],
        {
            vnode["id"]: f"{vnode['id']:{wide}}  {_where(it, vnode['id'], here)}  {vnode['type']}"
            for vnode in graph
        },
    )


def _scores(training: Mapping[str, Any]) -> Iterator[str]:
    """How it does on unseen data, and what was best."""
    if scores := training.get("scores"):
        step, loss, accuracy = scores[-1]
        figures = f"loss {'unknown' if loss is None else f'{loss:.3g}'}"
        figures += "" if accuracy is None else f", accuracy {accuracy:.3g}"
        yield f"On unseen data after step {step:,}: {figures}; best after step {training['best']:,}"
        if training["export"]:
            yield f"Its best weights: {training['export']}"


def _where(network: Mapping[str, Any], vnode: str, here: Mapping[str, str]) -> str:
    host, *copies = network["hosts"].get(vnode) or [""]
    where = here.get(host, "its host is gone")
    return f"{where} and {len(copies)} more" if copies else where


def _curve(what: str, values: Sequence[float | None], highest: float = 0.0) -> str:
    """The last value and a small curve; "" if there is none."""
    known = [value for value in values if value is not None]
    if not known:
        return ""
    top = highest or picture_top(known) or 1.0
    low = min(known) if not highest and min(known) > top / 2 and max(known) > min(known) else 0.0
    count = min(CURVE_MAX, len(known))
    shown = [known[(place + 1) * len(known) // count - 1] for place in range(count)]
    bars = (min(len(_BARS) - 1, int((it - low) / (top - low) * len(_BARS))) for it in shown)
    return f"{what} {known[-1]:.3g} " + "".join(_BARS[max(0, bar)] for bar in bars)


def members(picture: Mapping[str, Any]) -> list[str]:
    """A line for each member: who, its state, how others reach it, round trip, and what it does."""
    rows = picture.get("members", ())
    more = len(rows) - MEMBERS_SHOWN
    width = max(16, *(len(it["name"]) + 6 * it["me"] for it in rows[:MEMBERS_SHOWN]), 0)
    lines = [_member(it, width) for it in rows[:MEMBERS_SHOWN]]
    return [*lines, f"and {more:,} more"] if more > 0 else lines


def _member(it: Mapping[str, Any], width: int) -> str:
    name = f"{it['name']} (you)" if it["me"] else it["name"]
    if it["state"] not in _HERE:
        return f"{name:{width}} {it['state']}"
    state = "paused" if it["paused"] else it["state"]
    trip = "" if it["round_trip_ms"] is None else f"{it['round_trip_ms']:g} ms"
    used = f"{counted(it['vnodes'], 'VNode')}, {format_size(it['memory_used_bytes'])}"
    hosts = used if it["vnodes"] else ""
    return f"{name:{width}} {state:8} {it['reach']:14} {trip:>8}  {hosts}".rstrip()


def events(picture: Mapping[str, Any]) -> list[str]:
    """What has happened, the newest first; without what happens all the time."""
    told = [it for it in picture.get("events", ()) if not it["routine"]]
    return [f"{clock_time(it['ms'])}  {it['text']}" for it in reversed(told)]


def history(told: Mapping[str, Any]) -> list[str]:
    """A VNode's history, as `history_of` tells it."""
    lines = []
    for row in told["rows"]:
        more = f"by {row['by']}"
        if row["epoch"]:
            more = f"claim {row['epoch']}, {more}"
        if row["commits"]:
            more += f"; {counted(row['commits'], 'commit')}"
            more += f", the last of step {row['last_commit']:,}"
        lines += [row["what"], f"    {more}"]
    return lines


# For programs


def snapshot(picture: Mapping[str, Any]) -> dict[str, Any]:
    """As `p2pnet top --json` prints it, with the keys of other verbs. Scripts depend on them."""
    mine = picture.get("mine") or {"hosted": [], "today": {}}
    shown = [it for it in picture.get("networks") or () if picture.get(f"network/{it}")]
    return {
        "members": [
            {
                "peer_id": it["id"],
                "name": it["machine"],
                "state": it["state"],
                "reach": _REACH.get(it["reach"], ""),
                "round_trip_s": None if it["round_trip_ms"] is None else it["round_trip_ms"] / 1000,
                "vnodes": it["vnodes"],
                "paused": it["paused"],
            }
            for it in picture.get("members", ())
        ],
        "networks": [_network_json(picture, it) for it in shown],
        "events": [
            {"event": it["event"], "at": it["at"], "wall_ms": it["ms"], "text": it["text"]}
            for it in picture.get("events", ())
        ],
        "hosted": mine["hosted"],
        "today": mine["today"],
    }


_REACH = {words: reach for reach, words in REACH.items()}


def _network_json(picture: Mapping[str, Any], network_id: str) -> dict[str, Any]:
    it = picture[f"network/{network_id}"]
    types = {vnode["id"]: vnode["type"] for vnode in picture.get(f"graph/{network_id}") or ()}
    return {
        "network_id": network_id,
        **{name: it[name] for name in ("name", "state", "detail", "step", "committed_step")},
        "orchestrator": it["orchestrator"],
        "vnodes": [
            {"vnode": vnode, "type": types.get(vnode, ""), "peer_id": host, "standbys": copies}
            for vnode, (host, *copies) in it["hosts"].items()
        ],
        "steps": [
            {"step": step, "loss": loss, "accuracy": accuracy}
            for step, loss, accuracy in picture.get(f"steps/{network_id}") or ()
        ],
        "traffic": [
            {"from": source, "to": vnode, "bytes_per_s": rate}
            for source, vnode, rate in picture.get(f"traffic/{network_id}") or ()
        ],
        "quarantine": picture.get(f"quarantine/{network_id}") or [],
        "scores": [
            {"step": step, "loss": loss, "accuracy": accuracy}
            for step, loss, accuracy in (it.get("training") or {}).get("scores", ())
        ],
        "best": (it.get("training") or {}).get("best"),
    }
