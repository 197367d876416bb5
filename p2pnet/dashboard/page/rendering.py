"""Renders the view model as one HTML file without scripts, which loads nothing else.

`page.html` gets only what `content_of` selects. That leaves out whatever describes this machine,
full peer ids, and nodes' explanations and events, which may contain addresses and paths.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from importlib import resources
from typing import Any

import jinja2
from markupsafe import Markup

from p2pnet.base.keys import short
from p2pnet.base.text import counted, printable
from p2pnet.base.units import format_duration, format_size
from p2pnet.dashboard.community_view import CONTRIBUTORS_MAX
from p2pnet.dashboard.local_view import pick
from p2pnet.dashboard.view_model import highest, jobs_shown

#: In the head of every page, by which a later run recognizes its own file.
GENERATOR = '<meta name="generator" content="p2pnet community page">'
WIDTH, HEIGHT = 240, 60  # of a curve's viewBox

Row = Mapping[str, Any]
Point = tuple[int, float]


def render(view: Row, now_ms: int, *, about: str = "", source: str = "") -> str:
    """Returns the page for a `snapshot`. `source` is the URL of p2pnet's git repository."""
    environment = jinja2.Environment(
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        finalize=lambda value: printable(value) if type(value) is str else value,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters |= {
        "counted": counted, "size": format_size, "duration": format_duration, "date": _date,
        "quoted": shlex.quote, "number": "{:,}".format,
        "figure": lambda value: f"{value:#.3g}".removesuffix("."),
        "percent": lambda share: f"{100 * share:.3g}%",
    }  # fmt: skip
    files = resources.files("p2pnet.dashboard")
    template, *styles = (
        (files / name).read_text("utf-8")
        for name in ("page/page.html", "static/dashboard.css", "page/page.css")
    )
    return environment.from_string(template).render(
        content_of(view), about=about, source=source, now_ms=now_ms,
        generator=Markup(GENERATOR), style=Markup("".join(styles)),
    )  # fmt: skip


def content_of(view: Row) -> dict[str, Any]:
    """Selects what is public."""
    community, state = view["community"], view["community/state"]
    networks = [row for each in view["community/networks"] if (row := view.get(f"network/{each}"))]
    releases, trainers = view["community/decisions"]["releases"], view["community/trainers"]
    trusted = {node["id"] for node in community["trusted"]}
    datasets = (view["community/data"].get(each) for each, _ in community["mix"])
    invitation = view["invitation"]
    machines = {member["id"]: member["machine"] for member in view.get("members", ())}

    def person(row: Row) -> dict[str, str]:
        """Names are not unique, so the end of the id goes with each."""
        return {"name": row["name"] or machines.get(row["id"], ""), "id": short(row["id"])}

    return {
        **pick(community, "id name name_in_commands members threshold infer export"),
        "governors": list(map(person, community["governors"])),
        "trusted": list(map(person, community["trusted"])),
        "bases": [row["name"] for row in networks if not row["trainable"]],
        "can_chat": any(row["is_language_model"] for row in networks),
        "releases": releases,
        "provenance": view.get("provenance"),
        "current": next((release for release in releases if release["current"]), None),
        "is_training": bool(state["jobs"]),
        "jobs": [_job(job, view) for job in jobs_shown(state)],
        "cost": state["cost"],
        "trainer_count": trainers["count"],
        "in_rounds": trainers["in_rounds"],
        "trainers": [
            pick(row, "share steps samples replays")
            | {"who": person(row), "is_trusted": row["id"] in trusted}
            for row in trainers["rows"][:CONTRIBUTORS_MAX]
        ],
        "datasets": [row | {"by": row["by"] and person(row["by"])} for row in datasets if row],
        "join": shlex.join([invitation["link"], *invitation["flags"]]),
        "scope": invitation["scope"],
    }


def _job(job: Row, view: Row) -> dict[str, Any]:
    network = view.get(f"network/{job['network_id']}") or {}
    training = network.get("training") or {"after_step": 0, "scores": ()}

    def losses(rows: Sequence[Sequence[Any]]) -> list[Point]:
        points = ((step - training["after_step"], loss) for step, loss, _ in rows)
        return [(step, loss) for step, loss in points if step >= 0 and loss is not None]

    trained = [point for point in losses(view.get(f"steps/{job['network_id']}") or ()) if point[0]]
    return {
        **pick(job, "network state steps seconds_left"),
        "step": job["steps_done"],
        "machines": len(network.get("round", ())),
        "curve": curve_of(trained, losses(training["scores"])),
    }


def curve_of(trained: Sequence[Point], validated: Sequence[Point]) -> dict[str, Any] | None:
    """Scales training and validation losses to a plot; None without two points of either.

    Validation scores are in the log, so they outlast an orchestrator's memory of the steps.
    """
    lines = [line for line in (trained, validated) if line]
    if all(len(line) < 2 for line in lines):
        return None
    first, last = min(line[0][0] for line in lines), max(line[-1][0] for line in lines)
    tops = [highest([loss for _, loss in trained])] if trained else []
    high = max([*tops, *(loss for _, loss in validated)])
    low = min(loss for line in lines for _, loss in line)
    low = low if low < 0 or low > high / 2 else 0.0

    def drawn(line: Sequence[Point]) -> str:
        shares = (
            ((step - first) / (last - first or 1), min(1, (loss - low) / (high - low or 1)))
            for step, loss in line
        )
        return " ".join(f"{WIDTH * x:.1f},{HEIGHT - 1 - (HEIGHT - 2) * y:.1f}" for x, y in shares)

    return {
        "first": first, "last": last, "high": high, "low": low,
        "trained": trained, "validated": validated,
        "trained_line": drawn(trained), "validated_line": drawn(validated),
    }  # fmt: skip


def _date(at_ms: int, pattern: str = "%Y-%m-%d") -> str:
    try:
        return datetime.fromtimestamp(at_ms / 1000, UTC).strftime(pattern)
    except (OverflowError, OSError, ValueError):  # governors may sign any time
        return "an unknown date"
