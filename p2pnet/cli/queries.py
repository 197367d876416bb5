"""Small commands: members, networks, whereis, status and drain."""

from __future__ import annotations

import json
import re
import shlex
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from p2pnet.base.text import counted, printable
from p2pnet.base.units import format_size
from p2pnet.cli.jobs import scores_of
from p2pnet.cli.options import (
    Command,
    CommonOptions,
    client_options,
    data_dir_option,
    json_option,
    query,
)
from p2pnet.cli.output import print_result
from p2pnet.errors import P2PNetError
from p2pnet.node.timings import DRAIN_WAIT_S

if TYPE_CHECKING:
    pass

T = TypeVar("T")


VNODES_LISTED_MAX = 20  # `status` summarizes a larger network by host
MOVES_LISTED_MAX = 5


@click.command(cls=Command, example="members")
@client_options
def members(common: CommonOptions) -> None:
    """List the members of the swarm.

    JSON: a list of {"peer_id", "name", "state", "addrs", "grpc", "capabilities", "trust",
    "authorities", "vnodes", "round_trip_s"}.

    \b
    name: from `join --name`, or ""; chosen by the peer and not verified
    state: alive, suspect, left or failed
    trust: registered, if it has a credential from one of the authorities, else untrusted
    round_trip_s: from the local node; null if unknown

    \b
    In capabilities:
    cpus, memory_bytes, memory_used_bytes, arch, devices, device, threads, hosting
    workers: micro-batches that it trains at a time
    disk_bytes: its room for weights and data, used or not
    matmul_gflops: of one worker; 0 until measured
    neighbours: "hivemind" if it has a gateway
    serving: ids of the networks that it serves, see `p2pnet serve`
    reach: direct, or relayed through the members in relays
    paused: its owner needs the machine
    up_bytes_per_s, down_bytes_per_s: its internet bandwidth; 0 until measured
    near_bytes_per_s: its bandwidth on the local network
    """
    from p2pnet.inspection.describe import member_json

    rows = [member_json(row) for row in common.ask(lambda session: session.members())]
    common.print(rows, _members_text(rows))


def _members_text(rows: list[dict[str, Any]]) -> Iterator[str]:
    # Plain lines rather than a table fitted to the terminal, so that ids are not truncated.
    names = [printable(row["name"]) for row in rows]
    width = max(map(len, ("Name", *names))) + 2 if any(names) else 0
    line = "{:52}  {}{:7}  {:>4}  {:>9}  {:>12}  {:>6}  {}"
    yield line.format(
        "Peer", "Name".ljust(width)[:width], "State", "CPUs", "Memory", "Speed", "VNodes", "Address"
    )
    for row, name in zip(rows, names, strict=True):
        capabilities = row["capabilities"]
        gflops = capabilities["matmul_gflops"]
        speed = f"{gflops * max(1, capabilities['workers']):.0f} GFLOP/s" if gflops else ""
        cpus, memory = f"{capabilities['cpus']:g}", format_size(capabilities["memory_bytes"])
        addr = row["addrs"][0] if row["addrs"] else ""
        state = "paused" if row["state"] == "alive" and capabilities["paused"] else row["state"]
        yield line.format(
            row["peer_id"], name.ljust(width), state, cpus, memory, speed, row["vnodes"], addr
        )


@click.command("networks", cls=Command, example="networks")
@client_options
def list_networks(common: CommonOptions) -> None:
    """List the networks of the swarm.

    Queries up to 256 members, starting with those that host the most VNodes. JSON: a list of
    {"name", "network_id", "vnodes", "orchestrator", "hosts", "waits_for"}.

    \b
    waits_for: offline log replicas, if the network needs some of them to continue
    """
    with common.connect() as client:
        rows = client.networks()
    none = "There are no networks yet: submit one with `p2pnet submit SPEC`."
    common.print(rows, map(_network_line, rows), none)


def _network_line(row: dict[str, Any]) -> str:
    from p2pnet.base.keys import short

    away = ", ".join(map(short, row["waits_for"]))
    waits = f"; waits for {away}, which replicate its log" if away else ""
    vnodes = f"{row['vnodes']} VNodes on {counted(len(row['hosts']), 'host')}{waits}"
    return f"{row['name']:24} {row['network_id']}  {vnodes}"


@click.command(cls=Command, example="whereis digits/fc1")
@click.argument("name", metavar="NAME[/VNODE]")
@client_options
def whereis(name: str, common: CommonOptions) -> None:
    """Look up the hosts of a network's VNodes in the DHT.

    JSON: a list of {"vnode", "peer_id", "addrs", "epoch", "role", "expires_in_s", "cid"}. `epoch`
    is the claim's term; `role` is primary, or standby for a further replica; `cid` is the provider
    key for other libp2p tools.
    """
    from p2pnet.inspection.network_json import where_json

    name, _, vnode = name.partition("/")
    with common.query() as client:
        network = client.run(client.session.find(name))
        found = client.run(client.session.where_is(network, (vnode,) if vnode else ()))
    rows = [where_json(row) for row in found]
    lines = (
        f"{row['vnode']:16} {row['peer_id']}  claim {row['epoch']}, expires in "
        f"{row['expires_in_s']:.0f} s{', replica' * (row['role'] == 'standby')}"
        for row in rows
    )
    common.print(rows, lines)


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
    from p2pnet.dashboard.community_state import show

    if name is None:
        if (found := common.ask(show)) is None:
            raise click.UsageError("Missing argument 'NAME': this node is in no community.")
        common.print(*found)
        return

    from p2pnet.client.machine_names import machine_names
    from p2pnet.inspection.job_timeline import job_timeline, timeline_json
    from p2pnet.inspection.network_json import status_json
    from p2pnet.inspection.progress_view import machines_json, with_names
    from p2pnet.training.jobs import RUNNING, WAITING, job_json

    with common.connect() as client:
        session = client.session
        if (policy := client.run(session.policy())).community_id:
            is_whole = name in (policy.name, policy.community_id) and not common.as_json
            if is_whole and (found := client.run(show(session))):
                common.print(*found)
                return
        names, me = client.run(machine_names(session)), client.run(session.info()).peer_id
        network = client.network(name)
        reply = network.status()
        job = job_json(reply)
        shown = status_json(reply) | {"data": None, "job": job}
        if job is not None and job["dataset"] and job["state"] in (RUNNING, WAITING):
            shown["data"] = _or_none(lambda: client.dataset(job["dataset"]))
        shown["lr"] = _or_none(network.learning_rate)
        shown["machines"] = machines_json(reply.job.progress.machines, names, me)
        shown["timeline"] = None
        if reply.HasField("round"):
            shown["timeline"] = timeline_json(client.run(job_timeline(session, network.info)))
    lines = (with_names(line, names) for line in _status_text(shown))
    if policy.community_id:
        labels = names | {me: f"{names[me]}, you" if me in names else "you"}
        lines = (_with_names(line, labels) for line in lines)
    common.print(shown, lines)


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


@click.command(cls=Command, example="drain")
@data_dir_option
@json_option
def drain(data_dir: Path, as_json: bool) -> None:
    """Move all VNodes off the local node, which keeps running without hosting.

    Networks that it orchestrates are handed over too. It keeps serving DHT records and logs, and
    hosts again after `p2pnet resume` or a restart. VNodes stay if no other peer has the capacity or
    their owner's permission.

    JSON: {"moved", "left", "handed_over", "left_behind"}: two VNode counts, and two lists of
    network names.
    """
    from p2pnet.v1 import control_pb2

    with query(data_dir) as client:
        reply = client.run(client.session.ask_node(control_pb2.DrainRequest(), DRAIN_WAIT_S))
    drained = json.loads(reply.json)
    lines = [f"{drained['moved']} VNodes moved away. The node accepts no new ones."]
    if drained["left"]:
        lines += [
            f"{drained['left']} VNodes stay here: no other peer has the capacity, or their owner "
            "allows no other."
        ]
    lines += [f"Another peer now orchestrates {name}." for name in drained["handed_over"]]
    late = drained["left_behind"]
    lines += [f"No peer has taken over {name} yet; the next in rank will." for name in late]
    print_result(drained, as_json, lines)
