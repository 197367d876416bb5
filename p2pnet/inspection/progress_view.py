"""A job's progress and its machines, as JSON and in words, for every display. Sans-I/O."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from p2pnet.base.keys import short
from p2pnet.base.text import printable
from p2pnet.base.units import format_duration
from p2pnet.inspection import event_messages
from p2pnet.v1.orchestrator_pb2 import JobProgress, TimeSpan

MACHINE_LINES_MAX = 40
SECONDS_MAX = 1e10  # a peer's figure beyond this is nonsense
DURATION_SHOWN_S = 10.0  # a shorter activity is listed without its duration

_VERBS = {
    "loading": "loads the model and the data",
    "training": "trains",
    "verifying": "verifies another machine's work",
    "aggregating": "combines the machines' work",
    "transferring": "transfers",
    "downloading": "downloads",
    "waiting": "waits",
    "paused": "is paused",
    "routing": "only routes and relays, since it contributes no memory",
}


def progress_json(progress: JobProgress, steps: int | None) -> dict[str, Any]:
    """The keys that describe the progress of a job of so many steps."""
    done = int(progress.steps_done) if 0 <= progress.steps_done < math.inf else 0
    seconds_left = _seconds(progress.seconds_left)
    return {
        "steps_done": done,
        "seconds_left": seconds_left,
        "progress": progress_text(done, steps, seconds_left),
        "setback": printable(progress.setback),
        "advice": printable(progress.advice),
    }


def progress_text(done: int, steps: int | None, seconds_left: float | None) -> str:
    """Such as "step 120 of 210 (57%), about 19 min left"."""
    of = f" of {steps:,} ({100 * done // steps}%)" if steps else ""
    return ", ".join(filter(None, (f"step {done:,}{of}", time_left_text(seconds_left))))


def time_left_text(seconds_left: float | None) -> str:
    """Empty if there is no estimate."""
    if not seconds_left:
        return ""
    rounded_s = 60 * round(seconds_left / 60) if seconds_left >= 60 else max(1, seconds_left)
    return f"about {format_duration(rounded_s)} left"


def with_names(text: str, names: Mapping[str, str]) -> str:
    """Names the machines in an orchestrator's sentence. `names` is keyed by whole peer ids."""
    if "…" not in text:  # as in most rows, and there may be thousands of names
        return text
    return event_messages.with_names(text, {short(peer): name for peer, name in names.items()})


def machines_json(
    machines: Iterable[TimeSpan], names: Mapping[str, str], me: str
) -> list[dict[str, Any]]:
    """A row for each machine's current activity, in the order of their names."""
    rows: list[dict[str, Any]] = []
    for each in machines:
        activity, why = printable(each.activity), with_names(printable(each.why), names)
        rows.append(
            {
                "peer_id": each.peer_id,
                "name": names.get(each.peer_id) or short(each.peer_id),
                "is_own": each.peer_id == me,
                "activity": activity,
                "why": why,
                "seconds": _seconds(each.seconds),
                "text": activity_text(activity, why),
            }
        )
    return sorted(rows, key=lambda row: (row["name"], row["peer_id"]))


def activity_text(activity: str, why: str) -> str:
    """Completes a sentence that begins with a machine's name."""
    verb = _VERBS.get(activity, activity)
    if why.startswith(f"it {verb} "):
        return why.removeprefix("it ")
    return f"{verb}: {why}" if why else verb


def machine_lines(machines: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """The table for the result of `machines_json`."""
    listed = machines[:MACHINE_LINES_MAX]
    labels = [f"{row['name']} (you)" if row["is_own"] else row["name"] for row in listed]
    width = max(map(len, labels), default=0)
    for label, row in zip(labels, listed, strict=True):
        seconds = row["seconds"] or 0.0
        so_far = f" ({format_duration(seconds)} so far)" if seconds >= DURATION_SHOWN_S else ""
        yield f"{label:{width}}  {row['text']}{so_far}"
    if rest := Counter(row["activity"] for row in machines[MACHINE_LINES_MAX:]):
        counts = ", ".join(f"{count} {activity}" for activity, count in rest.most_common())
        yield f"--json lists more: {counts}"


def _seconds(seconds: float) -> float | None:
    return round(seconds, 1) if 0 < seconds < SECONDS_MAX else None
