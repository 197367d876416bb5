"""Renders the view model as the status rows of `p2pnet join`. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from textwrap import wrap
from typing import Any

from p2pnet.base.text import clock_time, counted, listed, printable
from p2pnet.base.units import format_duration, format_size

LAST_EVENTS = 3
ITEMS_NAMED_MAX = 4  # peers, networks or VNodes listed by name; the rest are only counted
INDENT = 14
TEXT_MIN = 8

Row = tuple[str, str]
"""A heading, which may be empty, and text."""


def fit(rows: Sequence[Row], width: int, height: int) -> list[Row]:
    """Wraps the rows' text to `width`, and truncates the result to `height` lines."""
    fitted = []
    for heading, text in rows:
        lines = wrap(printable(text), max(TEXT_MIN, width - INDENT - 1))
        fitted += [(heading if line is lines[0] else "", line) for line in lines]
    return fitted[: max(1, height)]


def rows_of(view: Mapping[str, Any]) -> list[Row]:
    """Returns rows for this machine, its community, swarm and VNodes, its totals and events."""
    members, mine = view.get("members", ()), view.get("mine", {})
    me = next((member for member in members if member["me"]), None)
    if me is None:
        return []
    others = [
        member for member in members if not member["me"] and member["state"] in ("alive", "suspect")
    ]
    community, hosted = view.get("community_rows", ()), mine.get("hosted", ())
    return [
        ("This machine", f"{me['name']}, {_how(me, others)}"),
        *community,
        ("Swarm", _swarm(others)),
        *([("Hosts", _hosted(hosted))] if hosted or not community else []),
        ("Today", _done(mine.get("today", {}))),
        *([("Traffic", mine["traffic"])] if mine.get("traffic") else []),
        *_events(view.get("events", ())),
    ]


def _how(me: Mapping[str, Any], others: Sequence[Mapping[str, Any]]) -> str:
    reached = f"reached {me['reach']}, " if others and me["reach"] else ""
    if me["paused"]:
        return f"{reached}paused: it computes nothing for others"
    if not me["memory_bytes"]:
        return f"{reached}contributes no memory, and so hosts nothing"
    return f"{reached}contributes {me['cpus']:g} CPUs and {format_size(me['memory_bytes'])}"


def _swarm(others: Sequence[Mapping[str, Any]]) -> str:
    if not others:
        return "no other peers yet"
    near = sorted(
        others, key=lambda member: (member["round_trip_ms"] is None, member["round_trip_ms"])
    )
    named = [
        member["name"]
        + ("" if member["round_trip_ms"] is None else f" {member['round_trip_ms']:g} ms")
        for member in near
    ]
    return f"{counted(len(others), 'other')}: {listed(named, ITEMS_NAMED_MAX)}"


def _hosted(hosted: Sequence[Mapping[str, Any]]) -> str:
    parts = [
        f"{listed(network['vnodes'], ITEMS_NAMED_MAX)} of {network['network']}, "
        f"weights of step {network['step']:,}"
        if network["vnodes"]
        else f"all of {network['network']}, for inference"
        for network in hosted
    ]
    return listed(parts, ITEMS_NAMED_MAX, "; ") or "nothing yet"


def _done(today: Mapping[str, float]) -> str:
    return (
        ", ".join(describe(today[key]) for key, describe in _DONE.items() if today.get(key))
        or "just started"
    )


_DONE: Mapping[str, Callable[[float], str]] = {
    "lent_s": lambda seconds: f"available for {format_duration(seconds)}",
    "computed_s": lambda seconds: f"computed for {format_duration(seconds)}",
    "steps": lambda steps: counted(int(steps), "training step"),
    "relayed_bytes": lambda size: f"relayed {format_size(size)}",
    "kept_bytes": lambda size: f"stores {format_size(size)}",
}


def _events(events: Sequence[Mapping[str, Any]]) -> list[Row]:
    last = [event for event in events if not event["routine"]][-LAST_EVENTS:]
    return [(clock_time(event["ms"]), event["text"]) for event in last]
