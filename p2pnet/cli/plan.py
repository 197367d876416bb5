"""`p2pnet plan`: where a network's VNodes would be placed, and why."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pnet.cli.options import AnyPath, CommonOptions, Integer, client_options
from p2pnet.errors import UsageError

if TYPE_CHECKING:
    from p2pnet.graph.compiled import CompiledGraph

_ROWS_MAX = 20  # rejections printed without --json


@click.command()
@click.argument("spec", type=AnyPath(path_type=Path))
@click.option(
    "--batch-size", type=Integer(1, 1024), default=32, show_default=True,
    help="Batch size for the predicted step time.",
)  # fmt: skip
@click.option("--data", "dataset", metavar="NAME", help="Also show the holders of this dataset.")
@client_options
def plan(spec: Path, batch_size: int, dataset: str | None, common: CommonOptions) -> None:
    """Show where a network's VNodes would be placed and why, without placing them.

    Memory is always reserved for the largest batch. The estimate excludes the client's own work.

    \b
    JSON:
    name, batch_size
    placements: {"vnode", "peer_id", "copies", "score", "type", "group", "ip_group",
        "memory_bytes", "step_ms"}; copies: the hosts of its other replicas;
        score: the host's load and transfer time in ms, when it was chosen
    rejected: {"vnode", "peer_id", "reason"}, about 1,000 at most;
        vnode is null for peers that host nothing
    predicted: step_ms, samples_per_s; path: the VNodes on the critical path;
        slowest_host, busiest_host: {"peer_id", "ms"};
        slowest_edge: {"from", "to", "ms"} or null;
        pipelined: {"micro_batches", "step_ms"} if pipelining saves 20 %, else null
    micro_batches, batch_max: as `submit` would choose them, unless the spec does
    copies: predictions for 1, 2, 4, ... replicas, up to the number of shards:
        {"copies", "step_ms", "exchange_ms", "samples_per_s"};
        exchange_ms: the all-reduce's share of the step
    rounds: with `rounds` in the spec, based on a step measured on this machine:
        {"peers", "step_ms", "round_s", "sharing_s", "samples_per_s", "times"};
        times: speedup over this machine; sharing_s: time to exchange updates
    checks: with `check` in the spec: repeated: the minimum fraction of steps verified;
        unseen: the probability that 1, 10 or 100 wrong results go undetected
    warnings: {"peer_id", "factor", "step_ms_without", "text"} for each peer without
        which a step would be at least 20 % shorter
    kernel_warning: hosts of a language model that lack memory for compiled kernels, or ""
    data: with --data, as in `p2pnet data show`

    If the swarm is too small, the exit code is 1, and the JSON is {"name", "error",
    "memory_missing_bytes", "peers_missing", "peer_bytes", "rejected", ...}: it would take
    `peers_missing` more peers with `peer_bytes` free each.
    """
    from p2pnet.client.auto_settings import OPEN, choose, explain
    from p2pnet.client.training.strategy import strategy_of
    from p2pnet.graph.colocation import regrouped
    from p2pnet.graph.spec import load_spec

    def load(chosen: Mapping[str, int]) -> CompiledGraph:
        return regrouped(load_spec(spec, chosen))

    graph = load({})
    step_s = strategy_of(graph).measure_step_s(graph, batch_size)
    with common.connect() as client:
        choosing = choose(client.session, load, batch_size=batch_size, step_s=step_s)
        made, found = client.run(choosing)
        found |= {key: getattr(made, key) for key in OPEN}
        if dataset:
            found["data"] = client.dataset(dataset)
    common.print(found, () if "error" in found else [*_text(found), *explain(graph, made)])
    if "error" in found:
        raise UsageError(f"{graph.name} cannot be placed: {found['error']}")


def _text(found: dict[str, Any]) -> Iterator[str]:
    from p2pnet.base.units import format_size

    # Plain lines rather than a table fitted to the terminal, so that ids are not truncated.
    line = "{:16}  {:52}  {:>9}  {:>9}  {:>9}  {}"
    yield line.format("VNode", "Peer", "Memory", "Step", "Score", "Group").rstrip()
    for row in found["placements"]:
        memory = format_size(row["memory_bytes"])
        step, score = f"{row['step_ms']:.1f} ms", f"{row['score']:.1f} ms"
        yield line.format(row["vnode"], row["peer_id"], memory, step, score, row["group"]).rstrip()
    # Older nodes do not report replicas.
    others = dict.fromkeys(p for row in found["placements"] for p in row.get("copies", ()))
    if others:
        yield f"Other replicas on: {', '.join(others)}"
    if rounds := found.get("rounds"):
        yield f"A step of {found['batch_size']} samples takes {rounds['step_ms']:.0f} ms here."
        yield (
            f"Peers that can train it in rounds: {rounds['peers']}. Together they process "
            f"{rounds['times']:.1f} times as many samples as this machine alone: a round takes "
            f"{rounds['round_s']:.1f} s, {rounds['sharing_s']:.1f} s of it to exchange updates."
        )
    else:
        predicted, edge = found["predicted"], found["predicted"]["slowest_edge"]
        host = predicted["slowest_host"]
        transfer = f", {edge['ms']:.0f} ms between {edge['from']} and {edge['to']}" if edge else ""
        yield (
            f"A step of {found['batch_size']} samples would take about "
            f"{predicted['step_ms']:.0f} ms ({predicted['samples_per_s']:.0f} samples/s), "
            f"{host['ms']:.0f} ms of it on {host['peer_id']}{transfer}."
        )
        if better := predicted.get("pipelined"):  # older nodes do not report this
            yield (
                f"With `micro_batches: {better['micro_batches']}` in its spec: about "
                f"{better['step_ms']:.0f} ms."
            )
    for row in found.get("copies", ())[1:]:
        yield (
            f"With {row['copies']} replicas of each VNode: about {row['step_ms']:.0f} ms "
            f"({row['samples_per_s']:.0f} samples/s), {row['exchange_ms']:.0f} ms of it all-reduce."
        )
    if checks := found.get("checks"):
        yield (
            f"Other replicas verify {checks['repeated']:.1%} of the steps, and more for new hosts. "
            f"10 wrong results go undetected with a probability of {checks['unseen']['10']:.0%}."
        )
    if data := found.get("data"):
        hosts = {row["peer_id"]: row["vnode"] for row in found["placements"]}
        yield f"{data['name']} ({data['samples']} samples) is on:"
        for peer in data["keepers"]:
            yield f"  {peer}{f', with {hosts[peer]}' if peer in hosts else ''}"
    for row in found["rejected"][:_ROWS_MAX]:
        what = row["vnode"] or "any VNode"
        yield f"not on {row['peer_id']}: {what}, {row['reason']}"
    if len(found["rejected"]) > _ROWS_MAX:
        yield f"... and {len(found['rejected']) - _ROWS_MAX} more; --json shows all"
    for warning in found["warnings"]:
        yield click.style(f"Warning: {warning['text']}.", fg="yellow")
    if warning := found.get("kernel_warning"):  # older nodes do not report this
        yield click.style(f"Warning: {warning}.", fg="yellow")
