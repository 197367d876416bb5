"""The command `status`."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

import click

from p2pnet.base.text import counted
from p2pnet.cli.jobs import scores_of
from p2pnet.cli.options import Command, CommonOptions, client_options
from p2pnet.errors import P2PNetError

if TYPE_CHECKING:
    from p2pnet.client.session import Session

T = TypeVar("T")

VNODES_LISTED_MAX = 20  # `status` summarizes a larger network by host
MOVES_LISTED_MAX = 5


@click.command(cls=Command, example="status")
@click.argument("name", required=False)
@client_options
def status(name: str | None, common: CommonOptions) -> None:
    """Show a network's state, or without NAME your community's.

    More than 20 VNodes are summarized by host; --json and `p2pnet whereis` list them all.

    \b
    JSON without NAME:
    community, name, members, trusted, trusted_online: its id and name, and three counts
    participation: {"left_out", "warnings"}; on a trusted node, how many volunteers cannot train
        for each reason (subnet, memory, banned), and the remedies
    state: training, idle, offline (no majority of its trusted nodes is up) or unknown
    refused: why a private community does not admit this node, and so seems offline; or null
    jobs: those in progress, as {"network", "network_id", "state", "detail", "step", "steps",
        "steps_done", "seconds_left", "progress", "setback", "advice", "in_rounds", "note"};
        see `p2pnet jobs`; last_job: if there are none, the latest, or null
    machines: what up to 256 of them do now: {"peer_id", "name", "is_own", "activity", "why",
        "seconds", "text"}; activity: as in a timeline, or paused, routing or unknown
    machine: {"activity", "network", "why"}; activity: training, verifying, aggregating,
        loading, downloading, waiting, paused or routing
    share: {"share", "samples", "updates", "replays"} of this machine, in all networks
    cost: {"network", "download_bytes", "round_bytes", "disk_bytes", "memory_bytes",
        "least_memory_bytes"}; the last is for short samples, with the weights on the disk
    release: {"number", "name", "step"}; it and the three before it may be null
    text: the sentences that are printed, by topic

    \b
    JSON with NAME:
    network_id, name, orchestrator
    state: placing, ready, training or recovering;
        waiting: for hosts or the log;
        uncommitted: training continues, but cannot be committed;
        stored: superseded, and only on disk until it is used;
        lost: no peer has the states of a commit
    detail: the reason for the state
    waits_for: offline holders of its log or states, if it needs some to continue
    epoch: the term of the last claim; increases with each placement
    step, committed_step: the last decided step, and the last committed one
    learning, micro_batches, lanes, staleness, clip_norm, replicas, experts, access:
        as in the spec; lanes are data-parallel shards; replicas is 0 for auto
    verified, verification: whether its training is verified, and a sentence on how
    check, repeated, verifiers: off, auto or all; the least share recomputed; by how many
    community: the id of the community that it belongs to, or null
    volunteers: in a community's rounds, else null: {"check", "verifiers", "trained_samples",
        "verified_samples", "note", "peers"}; the samples have counted, or were replayed, since the
        last takeover; peers: {"peer_id", "standing", "why", "until_ms"};
        a peer takes part unless its standing is none, suspended or quarantined
    timeline: of its last job in rounds, since the last takeover, else null: {"seconds",
        "activities", "waits", "machines"}; activities: the machines' seconds of loading, training,
        verifying, aggregating, transferring and waiting; waits: the last of these, by reason;
        machines: {"peer_id", "activities", "waits"}
    machines: those of its running job, as without NAME
    max_length: the most tokens in a training sample; 0 unless the network is packed
    vnodes: {"vnode", "peer_id", "standbys", "lanes", "epoch", "step", "instantiated", "error"},
        as of the last heartbeat; standbys: the other replicas; lanes: shards by peer
    lr: the learning rate before any schedule; null if the log cannot be read
    job: the last job or run, as in `p2pnet jobs`, or null
    data: the job's dataset, as in `p2pnet data show`, or null
    relocations: the last 1,000 {"vnode", "from", "to", "epoch", "reason", "seconds"};
        seconds: from detection to placement; 0 under an earlier orchestrator
    steps_decided, orchestrator_bytes: steps and report bytes since the last takeover
    traffic: {"from", "to", "bytes_per_s"} between VNodes on different hosts
    """
    if name is None:
        if (found := common.ask(_community_status)) is None:
            raise click.UsageError("Missing argument 'NAME': this node is in no community.")
        common.print(*found)
        return

    from p2pnet.client.log_reading import history_of, rate_of
    from p2pnet.client.machine_names import machine_names
    from p2pnet.graph.compiler import from_json
    from p2pnet.inspection.job_json import RUNNING, WAITING, job_json
    from p2pnet.inspection.job_timeline import job_timeline, timeline_json
    from p2pnet.inspection.network_json import status_json
    from p2pnet.inspection.progress_view import machines_json, with_names

    with common.query() as client:
        session = client.session
        if (policy := client.run(session.policy())).community_id:
            is_whole = name in (policy.name, policy.community_id) and not common.as_json
            if is_whole and (found := client.run(_community_status(session))):
                common.print(*found)
                return
        names, me = client.run(machine_names(session)), client.run(session.info()).peer_id
        network = client.run(session.find(name))
        reply = client.run(session.status(network))
        graph, job = from_json(reply.graph), job_json(reply)
        shown = status_json(reply, graph) | {"data": None, "job": job}
        if job is not None and job["dataset"] and job["state"] in (RUNNING, WAITING):
            shown["data"] = _or_none(lambda: client.run(_dataset_row(session, job["dataset"])))
        history = _or_none(lambda: client.run(history_of(session, network)))
        shown["lr"] = None if history is None else rate_of(history.terms, graph)
        shown["machines"] = machines_json(reply.job.progress.machines, names, me)
        shown["timeline"] = None
        if reply.HasField("round"):
            shown["timeline"] = timeline_json(client.run(job_timeline(session, network)))
    lines = (with_names(line, names) for line in _status_text(shown))
    if policy.community_id:
        labels = names | {me: f"{names[me]}, you" if me in names else "you"}
        lines = (_with_names(line, labels) for line in lines)
    common.print(shown, lines)


async def _community_status(session: Session) -> tuple[Any, Iterable[str]] | None:
    from p2pnet.dashboard.community_state import show

    return await show(session)


async def _dataset_row(session: Session, name: str) -> dict[str, Any]:
    from p2pnet.client import datasets  # loads numpy
    from p2pnet.inspection.dataset_listing import row_of

    return await row_of(session, *await datasets.existing(session, name))


def _with_names(line: str, names: Mapping[str, str]) -> str:
    """Follows each peer id with its name."""
    return re.sub(r"\w{52}", lambda m: f"{m[0]} ({names[m[0]]})" if m[0] in names else m[0], line)


def _status_text(shown: dict[str, Any]) -> Iterator[str]:
    from p2pnet.client.callbacks import rollouts_line
    from p2pnet.inspection.job_timeline import timeline_lines
    from p2pnet.inspection.progress_view import machine_lines
    from p2pnet.inspection.verification_status import volunteer_lines

    job = shown["job"]
    is_under_way = job and job["state"] in ("running", "waiting")
    step = "" if is_under_way else f"step {shown['step']}, "
    yield (
        f"{shown['name']} ({shown['network_id']}) is {shown['state']}: {step}"
        f"committed {shown['committed_step']}, claim {shown['epoch']}, "
        f"orchestrator {shown['orchestrator']}"
    )
    if is_under_way:
        yield f"  its job is at {job['progress']}"
        yield from (f"  {job[key]}" for key in ("setback", "advice") if job[key])
        yield from (f"    {line}" for line in machine_lines(shown["machines"]))
        yield from (f"  {rollouts_line(row)}" for row in job.get("rollouts", ())[-1:])
    if shown["detail"]:
        yield f"  {shown['detail']}"
    parts, clip, late = shown["micro_batches"], shown["clip_norm"], shown["staleness"]
    steps = f"{parts} micro-batch{'es' if parts > 1 else ''} a step"
    if shown["max_length"]:
        steps = f"samples of up to {shown['max_length']} tokens"
    yield (
        f"  learning {shown['learning']}"
        + ("" if shown["lr"] is None else f" at a rate of {shown['lr']:g}")
        + f", {steps}"
        + (f" in {shown['lanes']} shards" if shown["lanes"] > 1 else "")
        + (f", gradients clipped to {clip:g}" if clip else "")
        + (f", weights up to {late} steps old" if late else "")
    )
    yield f"  {shown['verification']}"
    if shown["volunteers"]:
        yield from (f"  {line}" for line in volunteer_lines(shown["volunteers"]))
    if shown.get("timeline"):
        yield from (f"  {line}" for line in timeline_lines(shown["timeline"]))
    for line in scores_of(shown["job"]) if shown["job"] else ():
        yield f"  {line}"
    if data := shown["data"]:
        yield f"  trained on {data['name'] or data['dataset_id']}, which is on"
        yield from (f"  {'':16} {peer}" for peer in data["keepers"])
    vnodes = shown["vnodes"]
    if len(vnodes) <= VNODES_LISTED_MAX:
        yield from _vnode_lines(vnodes)
    else:
        yield from _host_lines(vnodes)
        yield f"  `p2pnet whereis {shlex.quote(shown['name'])}` lists all {len(vnodes)} VNodes."
    yield from _move_lines(shown["relocations"])


def _vnode_lines(vnodes: list[dict[str, Any]]) -> Iterator[str]:
    for vnode in vnodes:
        lanes = {peer: _shards(numbers) for peer, numbers in vnode["lanes"].items()}
        first = vnode["peer_id"]
        yield f"  {vnode['vnode']:16} {first}  step {vnode['step']}{lanes.get(first, '')}"
        for copy in vnode["standbys"]:
            yield f"  {'':16} {copy}  replica{lanes.get(copy, '')}"


def _host_lines(vnodes: list[dict[str, Any]]) -> Iterator[str]:
    """One line per host, and one more if it has replicas. The step is that of its slowest VNode."""
    primaries: dict[str, list[dict[str, Any]]] = {}
    for vnode in vnodes:
        primaries.setdefault(vnode["peer_id"], []).append(vnode)
    for host, hosted in primaries.items():
        step = min(vnode["step"] for vnode in hosted)
        names = hosted[0]["vnode"] + (", …" if hosted[1:] else "")
        yield f"  {counted(len(hosted), 'VNode'):16} {host}  step {step}: {names}"
    for host, count in Counter(host for vnode in vnodes for host in vnode["standbys"]).items():
        yield f"  {counted(count, 'VNode'):16} {host}  replica"


def _move_lines(relocations: list[dict[str, Any]]) -> Iterator[str]:
    """The last moves; VNodes that moved together share a line."""
    moves: dict[tuple[int, str, str], list[str]] = {}
    for move in relocations:
        moves.setdefault((move["epoch"], move["to"], move["reason"]), []).append(move["vnode"])
    if len(moves) > MOVES_LISTED_MAX:
        yield f"  {counted(len(moves) - MOVES_LISTED_MAX, 'earlier move')}: see --json"
    for (_, host, reason), vnodes in list(moves.items())[-MOVES_LISTED_MAX:]:
        what = ", ".join(vnodes) if len(vnodes) <= 3 else f"{len(vnodes)} VNodes"
        yield f"  moved: {what} to {host}: {reason}"


def _or_none(ask: Callable[[], T]) -> T | None:
    """The result of `ask`, or None if it fails."""
    try:
        return ask()
    except P2PNetError:
        return None


def _shards(numbers: list[int]) -> str:
    return f", shard{'s' if numbers[1:] else ''} {' '.join(map(str, numbers))}"
