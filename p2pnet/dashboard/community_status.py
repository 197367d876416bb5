"""A community's state and this machine's part in it, with a sentence for each topic. Sans-I/O.

`p2pnet join`, `p2pnet status` and the dashboard all show this one view model.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from p2pnet.base.text import counted
from p2pnet.base.units import format_duration, format_size
from p2pnet.community.membership.credits import measure_of_shares
from p2pnet.community.membership.trusted_overview import UNDER_WAY
from p2pnet.dashboard.local_view import traffic_text
from p2pnet.inspection.describe import fields
from p2pnet.inspection.progress_view import (
    activity_text,
    machines_json,
    progress_json,
    with_names,
)
from p2pnet.orchestrator.training.job_progress import MACHINES_LISTED_MAX
from p2pnet.records.community import Community
from p2pnet.v1.common_pb2 import Notice
from p2pnet.v1.control_pb2 import FiguresReply, InfoReply
from p2pnet.v1.gossip_pb2 import Capabilities
from p2pnet.v1.orchestrator_pb2 import JobProgress, JobSummary, OverviewReply, TimeSpan

HEADINGS = {
    "job": "Job", "advice": "Faster", "note": "Note", "machine": "Work", "left_out": "Left out",
    "warning": "Warning", "share": "Share", "release": "Release", "cost": "Cost",
    "traffic": "Traffic",
}  # fmt: skip
"""The topics of `text`, in order."""

_ACTIVITIES = {
    "training": "trains {}",
    "verifying": "verifies another machine's update of {}",
    "aggregating": "combines the updates of {}",
    "loading": "loads {}",
}
_ENDS = {"done": "is done", "stopped": "was stopped", "failed": "has failed"}
_NOT_REPORTED = "no trusted node reports on it yet"
_ON_TRIAL = Notice.UNTESTED, Notice.FIRST_UPDATE

Row = Mapping[str, Any]


@dataclass(slots=True)
class Observed:
    """What is known of a community.

    Attributes:
        offer: what this machine contributes; None for a client without a node.
        offers: the same for each member that is online.
        names: the machines' names, by peer id.
        online: the trusted nodes that are up.
        overview: their last answer, or None with the `problem`.
        release_number: that of the current release, if known.
    """

    community: Community
    info: InfoReply = field(default_factory=InfoReply)
    figures: FiguresReply = field(default_factory=FiguresReply)
    offer: Capabilities | None = None
    offers: Mapping[str, Capabilities] = field(default_factory=dict)
    names: Mapping[str, str] = field(default_factory=dict)
    members: int = 0
    online: Sequence[str] = ()
    overview: OverviewReply | None = None
    problem: str = ""
    release_number: int | None = None


def status_of(seen: Observed) -> dict[str, Any]:
    """Returns what `p2pnet status --json` prints without a name."""
    community, overview = seen.community, seen.overview or OverviewReply()
    jobs = [_job_of(job, seen.names) for job in overview.jobs]
    under_way = [job for job in jobs if job["state"] in UNDER_WAY]
    state = "unknown" if seen.overview is None else "training" if under_way else "idle"
    if community.charter is not None and 2 * len(seen.online) <= len(community.trusted):
        state = "offline"
    release, cost = community.release, overview.cost
    sizes = "download_bytes round_bytes disk_bytes memory_bytes least_memory_bytes"
    status: dict[str, Any] = {
        "community": community.community_id,
        "name": community.name,
        "state": state,
        "refused": (state == "offline" and seen.info.why_refused) or None,
        "members": seen.members,
        "trusted": len(community.trusted),
        "trusted_online": len(seen.online),
        "jobs": under_way,
        "last_job": None if under_way else next(iter(jobs), None),
        "release": release and {"number": seen.release_number, **fields(release, "name step")},
        "cost": {"network": cost.name, **fields(cost, sizes)} if cost.name else None,
        "share": _share(overview) if seen.overview and seen.offer else None,
    }
    status["machine"] = seen.offer and _machine(seen, seen.offer, status)
    status["machines"] = _machines(seen, status)
    return status | {"text": dict(_sentences(seen, status))}


def _job_of(job: JobSummary, names: Mapping[str, str]) -> dict[str, Any]:
    has_ended = not job.HasField("progress")
    progress = JobProgress(steps_done=job.step) if has_ended else job.progress
    row = {
        "network": job.name,
        **fields(job, "network_id state detail step steps in_rounds note"),
        **progress_json(progress, job.steps),
    }
    return row | {key: with_names(row[key], names) for key in ("detail", "note", "setback")}


def _reported(seen: Observed) -> dict[str, TimeSpan]:
    """What the jobs' orchestrators say of each machine. Work hides a wait in another job."""
    found: dict[str, TimeSpan] = {}
    for job in seen.overview.jobs if seen.overview else ():
        for row in job.progress.machines:
            if row.peer_id not in found or found[row.peer_id].activity == "waiting":
                found[row.peer_id] = row
    return found


def _machines(seen: Observed, status: Row) -> list[dict[str, Any]]:
    """A row for each member that is online."""
    reported, rows = _reported(seen), []
    for peer in sorted(seen.offers, key=lambda peer: peer not in reported)[:MACHINES_LISTED_MAX]:
        offer = seen.offers[peer]
        if offer.paused:
            rows.append(TimeSpan(peer_id=peer, activity="paused"))
        elif not offer.memory_bytes:
            rows.append(TimeSpan(peer_id=peer, activity="routing"))
        elif peer in reported:
            rows.append(reported[peer])
        elif why := _why_without_work(offer, status):
            rows.append(TimeSpan(peer_id=peer, activity="waiting", why=why))
        else:
            rows.append(TimeSpan(peer_id=peer, activity="unknown", why=_NOT_REPORTED))
    return machines_json(rows, seen.names, seen.info.peer_id)


def _share(overview: OverviewReply) -> dict[str, Any]:
    own, total = overview.own, overview.total
    measure = measure_of_shares(bool(total.samples))
    share = getattr(own, measure) / (getattr(total, measure) or 1)
    return {"share": round(share, 4), **fields(own, "samples updates replays")}


def _machine(seen: Observed, offer: Capabilities, status: Row) -> dict[str, Any]:
    """What this machine does, for which network, and why."""
    figures, jobs = seen.figures, {job["network_id"]: job for job in status["jobs"]}
    work = {row.network_id: row.activity for row in figures.rounds if row.activity in _ACTIVITIES}
    for hosted in figures.hosted:
        job = jobs.get(hosted.network_id)
        if hosted.vnodes and job and job["state"] == "running" and not job["in_rounds"]:
            work[hosted.network_id] = "training"
    network_id, activity = next(iter(work.items()), ("", "waiting"))
    why = ""
    if figures.paused or offer.paused:
        activity, why = "paused", figures.paused
    elif not offer.memory_bytes:
        activity = "routing"
    elif seen.info.downloading and activity in ("loading", "waiting"):
        activity, why = "downloading", seen.info.downloading
    elif activity == "waiting":
        why = _why_waiting(seen, offer, status)
    return {
        "activity": activity,
        "network": jobs[network_id]["network"] if network_id in jobs else None,
        "why": why,
    }


def _why_without_work(offer: Capabilities, status: Row) -> str:
    """Why a member can get no work at all; may be empty."""
    jobs, cost = status["jobs"], status["cost"]
    if status["refused"]:
        return "the community does not admit it"
    if status["state"] == "offline":
        return "the trusted nodes must come back first"
    if not offer.hosting:
        return "it is leaving, or drained until `p2pnet resume`"
    if status["state"] == "idle":
        return "no job is running"
    if jobs and not any(job["in_rounds"] for job in jobs):
        return "this job does not train in rounds, so volunteers take no part"
    if cost and cost["least_memory_bytes"] > offer.memory_bytes:
        return f"it contributes too little memory for {cost['network']}"
    return ""


def _why_waiting(seen: Observed, offer: Capabilities, status: Row) -> str:
    if why := _why_without_work(offer, status) or seen.figures.notice.why:
        return why
    own = _reported(seen).get(seen.info.peer_id)
    if own is not None and own.activity == "waiting":
        return with_names(own.why, seen.names)
    if seen.figures.rounds:
        return "its next turn has not come yet"
    return "no trusted node has asked it to work yet"


def _sentences(seen: Observed, status: Row) -> Iterator[tuple[str, str]]:
    yield "job", _job_text(seen, status)
    if advice := next((job["advice"] for job in status["jobs"] if job["advice"]), ""):
        yield "advice", advice
    if notes := [job["note"] for job in status["jobs"] if job["note"]]:
        yield "note", "; ".join(notes)
    if machine := status["machine"]:
        yield "machine", _machine_text(machine)
    notice = seen.figures.notice
    if machine and notice.why and notice.reason not in _ON_TRIAL:
        is_trusted = seen.info.peer_id in seen.community.trusted
        yield "warning" if is_trusted else "left_out", _notice_text(seen.figures)
    if share := status["share"]:
        yield "share", _share_text(share)
    if release := status["release"]:
        number = f"v{release['number']}, " if release["number"] else ""
        yield "release", f"{number}{release['name']}"
    if cost := status["cost"]:
        yield "cost", _cost_text(cost, seen.offer)
    if machine and seen.figures.HasField("traffic"):  # not before the node's first answer
        yield "traffic", traffic_text(seen.figures)


def _job_text(seen: Observed, status: Row) -> str:
    online, trusted = status["trusted_online"], status["trusted"]
    if seen.community.charter is None:
        return "unknown, since the community's charter has not been found yet"
    if status["refused"]:
        return f"unknown, since the community refuses this node, as {status['refused']}"
    if status["state"] == "offline":
        which = f"{trusted - online} of the {trusted} trusted" if online else "the trusted"
        return f"{which} nodes are offline: training stops until a majority of them is back"
    if status["state"] == "unknown":
        return f"unknown, since {seen.problem}: `p2pnet jobs` may tell"
    if last := status["last_job"]:
        detail = f": {last['detail']}" if last["detail"] else ""
        end = _ENDS.get(last["state"], "was interrupted")
        return f"no job is running; the last one, {last['network']}, {end}{detail}"
    lines = (
        f"{job['network']}: {job['progress']}"
        + (f"; {job['setback']}" if job["setback"] else "")
        + (f", waiting: {job['detail']}" if job["detail"] else "")
        for job in status["jobs"]
    )
    return "; ".join(lines) or "no job is running"


def _machine_text(machine: Row) -> str:
    activity, why = machine["activity"], machine["why"]
    if activity in _ACTIVITIES:
        return f"this machine {_ACTIVITIES[activity].format(machine['network'] or 'the model')}"
    return f"this machine {activity_text(activity, why)}"


def _notice_text(figures: FiguresReply) -> str:
    notice, length = figures.notice, ""
    if notice.seconds_left >= 2 * 86400:
        length = f" ({counted(round(notice.seconds_left / 86400), 'day')} left)"
    elif notice.seconds_left:
        length = f" ({format_duration(notice.seconds_left)} left)"
    elif notice.rounds_left:
        length = f" ({counted(notice.rounds_left, 'round')} left)"
    return f"{notice.why}{length}{notice.advice and '; '}{notice.advice}"


def _share_text(share: Row) -> str:
    done = [
        counted(share["samples"], "sample") if share["samples"] else "",
        f"verified {counted(share['replays'], 'update')}" if share["replays"] else "",
    ]
    if not (share["share"] or any(done)):
        return "none yet: work counts once its round is committed"
    details = ", ".join(filter(None, done))
    if not (share["share"] or share["samples"]):
        return f"{details}; none of its own has been committed yet"
    return f"{share['share']:.2%} of the community's training so far{details and ': '}{details}"


def _cost_text(cost: Row, offer: Capabilities | None) -> str:
    download, disk, memory = (
        format_size(cost[f"{what}_bytes"]) for what in ("download", "disk", "memory")
    )
    text = (
        f"training {cost['network']} takes a download of {download}, then up to "
        f"{format_size(cost['round_bytes'])} per round and a part of the data, with about {disk} "
        f"of disk and {memory} of memory"
    )
    if not cost["round_bytes"]:
        text = (
            f"a job on {cost['network']} would take a download of at least {download}, as much "
            f"disk, and about {memory} of memory or more"
        )
    if offer is not None and 0 < offer.memory_bytes < cost["memory_bytes"]:
        text += f"; this machine offers {format_size(offer.memory_bytes)}, so "
        least_bytes = cost["least_memory_bytes"]
        if offer.memory_bytes >= least_bytes:
            text += "it may read the weights from its disk, and lack the memory for long samples"
        else:
            text += f"raise --memory to at least {format_size(least_bytes)}"
    return text
