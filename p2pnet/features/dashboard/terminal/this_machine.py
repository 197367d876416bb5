"""What `p2pnet join` shows below its messages, from the picture of
`p2pnet.features.dashboard.watcher`. Pure.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from textwrap import wrap
from typing import Any

from p2pnet.base.text import clock_time, counted, printable
from p2pnet.base.units import format_duration, format_size

EVENTS_SHOWN = 3
NAMED_MAX = 4  # others, networks and VNodes; of more there is only the number
INDENT = 14
TEXT_MIN = 8

Row = tuple[str, str]
"""A heading, which may be empty, and text."""


def fit(rows: Sequence[Row], width: int, height: int) -> list[Row]:
    """The rows with their text broken into lines, and as many as fit into that part of a screen."""
    fitted = []
    for heading, text in rows:
        lines = wrap(printable(text), max(TEXT_MIN, width - INDENT - 1))
        fitted += [(heading if line is lines[0] else "", line) for line in lines]
    return fitted[: max(1, height)]


def rows_of(picture: Mapping[str, Any]) -> list[Row]:
    """This machine, its swarm, what it hosts and has done, and what has happened last."""
    members, mine = picture.get("members", ()), picture.get("mine", {})
    me = next((it for it in members if it["me"]), None)
    if me is None:
        return []
    others = [it for it in members if not it["me"] and it["state"] in ("alive", "suspect")]
    return [
        ("This machine", f"{me['name']}, {_how(me, others)}"),
        ("Swarm", _swarm(others)),
        ("Hosts", _hosted(mine.get("hosted", ()))),
        ("Today", _done(mine.get("today", {}))),
        *_events(picture.get("events", ())),
    ]


def _how(me: Mapping[str, Any], others: Sequence[Mapping[str, Any]]) -> str:
    reached = f"reached {me['reach']}, " if others and me["reach"] else ""
    if me["paused"]:
        return f"{reached}has paused: it computes nothing for others"
    if not me["memory_bytes"]:
        return f"{reached}lends no memory, and so hosts nothing"
    return f"{reached}lends {me['cpus']:g} CPUs and {format_size(me['memory_bytes'])}"


def _swarm(others: Sequence[Mapping[str, Any]]) -> str:
    if not others:
        return "nobody else is here yet"
    near = sorted(others, key=lambda it: (it["round_trip_ms"] is None, it["round_trip_ms"]))
    named = [
        it["name"] + ("" if it["round_trip_ms"] is None else f" {it['round_trip_ms']:g} ms")
        for it in near
    ]
    return f"{counted(len(others), 'other')}: {_listed(named)}"


def _hosted(hosted: Sequence[Mapping[str, Any]]) -> str:
    said = [
        f"{_listed(it['vnodes'])} of {it['network']}, step {it['step']:,}"
        if it["vnodes"]
        else f"all of {it['network']}, for answers"
        for it in hosted
    ]
    return _listed(said, "; ") or "nothing yet"


def _done(today: Mapping[str, float]) -> str:
    return ", ".join(say(today[it]) for it, say in _DONE.items() if today.get(it)) or "just begun"


_DONE: Mapping[str, Callable[[float], str]] = {
    "lent_s": lambda it: f"lent for {format_duration(it)}",
    "computed_s": lambda it: f"computed for {format_duration(it)}",
    "steps": lambda it: counted(int(it), "training step"),
    "relayed_bytes": lambda it: f"relayed {format_size(it)}",
    "kept_bytes": lambda it: f"keeps {format_size(it)}",
}


def _events(events: Sequence[Mapping[str, Any]]) -> list[Row]:
    last = [it for it in events if not it["routine"]][-EVENTS_SHOWN:]
    return [(clock_time(it["ms"]), it["text"]) for it in last]


def _listed(names: Sequence[str], between: str = ", ") -> str:
    more = len(names) - NAMED_MAX
    return between.join(names[:NAMED_MAX]) + (f" and {more:,} more" if more > 0 else "")
