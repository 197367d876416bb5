"""`p2pnet plan`: where a network's VNodes would be placed, and why."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pnet.base.memory_advice import FitsWithError, refusal_text
from p2pnet.base.text import counted
from p2pnet.base.units import format_duration, format_size
from p2pnet.cli.input_options import apply_table_options, table_options
from p2pnet.cli.options import (
    WEIGHT_FORMAT,
    AnyPath,
    Command,
    CommonOptions,
    Integer,
    client_options,
)
from p2pnet.cli.output import Styled
from p2pnet.errors import UsageError

if TYPE_CHECKING:
    from p2pnet.graph.compiled import CompiledGraph

_ROWS_MAX = 20  # rejections printed without --json
_HELPS_MIN = 0.9  # a speed-up below this is more than the estimate's error


@click.command(cls=Command, example="plan smol --adapter r=8 --data chats.jsonl")
@click.argument("spec", type=AnyPath(path_type=Path))
@click.option(
    "--adapter", default="", metavar="r=N,...",
    help="Plan the training of a LoRA adapter with these settings, such as r=8. SPEC is then a "
    "network, or a model that is not imported yet.",
)  # fmt: skip
@click.option(
    "--batch-size", type=Integer(1, 1024), default=None, show_default="as for train",
    help="Batch size for the predicted step time.",
)  # fmt: skip
@click.option(
    "--data", "datasets", multiple=True, metavar="REF", callback=apply_table_options,
    help="Show a dataset's holders, and how long an epoch takes in rounds or with --adapter. For "
    "an adapter in a community, the default is the training mix.",
)  # fmt: skip
@click.option(
    "--epochs", type=Integer(1), show_default="as for train",
    help="With --adapter and --data: the number of passes over the data.",
)  # fmt: skip
@click.option(
    "--rehearsal", type=Integer(0), metavar="N", show_default="as for train",
    help="With --adapter and --data: how many of the model's own conversations a step rehearses.",
)  # fmt: skip
@click.option(
    "--max-length", type=Integer(1), metavar="TOKENS",
    help="The most tokens in a language model's training sample.",
)  # fmt: skip
@click.option(
    "--weights", type=WEIGHT_FORMAT, metavar="FORMAT", show_default="as for import",
    help="The weight format to import the model with: float32, bfloat16, int8 or int4.",
)  # fmt: skip
@click.option(
    "--context", type=Integer(1), metavar="TOKENS",
    help="The context length to import the model with.",
)  # fmt: skip
@table_options
@client_options
def plan(
    spec: Path,
    adapter: str,
    batch_size: int | None,
    datasets: tuple[str, ...],
    epochs: int | None,
    rehearsal: int | None,
    max_length: int | None,
    weights: str | None,
    context: int | None,
    common: CommonOptions,
) -> None:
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
    workers: {"used", "offered", "advice"}: how many compute workers of its largest host
        a step keeps busy; advice: how to use more, or ""; null if it is not trainable
    copies: predictions for 1, 2, 4, ... replicas, up to the number of shards:
        {"copies", "step_ms", "exchange_ms", "samples_per_s"};
        exchange_ms: the all-reduce's share of the step
    rounds: with `rounds` in the spec, based on a step measured on this machine:
        {"peers", "step_ms", "round_s", "sharing_s", "samples_per_s", "times", "steps",
        "trainers", "batch", "machines", "speedup", "limit", "outlook", "advice", "seconds"};
        times, speedup: over this machine, and over an average one; sharing_s: time to
        exchange updates; trainers, batch: averages of a round; machines: how many help,
        including verifiers; limit: machines, length, batch, bandwidth, verification or
        slots; seconds: of an epoch of --data; without that, null, and a long job is assumed
        In a community also download_s: until all members have the model; needs: for "trusted"
        and "volunteer", {"memory_bytes", "disk_bytes", "download_bytes", "round_bytes",
        "least_memory_bytes"}; the last is for a machine that keeps the weights on its disk
    disk_error: for a community's rounds, which trusted node lacks disk (exit code 1), or ""
    checks: with `check` in the spec: repeated: the minimum fraction of steps verified;
        unseen: the probability that 1, 10 or 100 wrong results go undetected
    warnings: {"peer_id", "factor", "step_ms_without", "text"} for each peer without
        which a step would be at least 20 % shorter
    participation: for a community's rounds, who is left out, as in `p2pnet status`
    kernel_warning: hosts of a language model that lack memory for compiled kernels, or ""
    data: with --data but no --adapter, as in `p2pnet data show`
    training: for a network with `max_length`: {"max_length", "weights", "sample_tokens",
        "tokens_per_s", "step_s", "hosts"}; hosts: {"peer_id", "vnodes", "memory_bytes",
        "shared_bytes", "recomputed", "recomputation_saves_bytes", "streams", "missing_bytes"};
        shared_bytes: weights that it has already; recomputed: the share of its layers that it
        computes twice; streams: it keeps the weights on its disk; missing_bytes: what it lacks
        for the longest samples
    displaces: present if it counts on the memory of a community's idle models
    release_warning: with --adapter, present if a community lacks the memory to release it
    target_modules: with --adapter, the names of the modules that it adapts
    frozen_experts: with --adapter, whether the model has experts and routers, which it does not
    imported: with --adapter: false if the plan includes importing the model
    epoch: with --adapter and --data or a mix:
        {"samples", "tokens", "trained_tokens", "longest", "seconds"}
    job: with those too, what `train` would do: {"steps", "epochs", "samples", "batch_size",
        "rehearsal", "seconds", "continues"}; samples: of an epoch, in which conversations may be
        repeated; continues: the release whose adapter it begins with, or null
    small_job: if it rehearses: {"epochs", "rehearsal", "seconds"}; epochs: mean passes, rounded

    If the swarm is too small, the exit code is 1, and the JSON is {"name", "error",
    "memory_missing_bytes", "peers_missing", "peer_bytes", "rejected", ...}: it would take
    `peers_missing` more peers with `peer_bytes` free each. With --adapter, "alternatives" lists
    settings that would fit: {"weights", "context", "max_length"}; "settings" has those planned.
    """
    if (epochs or rehearsal is not None) and not (adapter and datasets):
        raise UsageError("--epochs and --rehearsal describe a job: add --adapter r=8 and --data")
    if adapter:
        from p2pnet.training.adapter_plan import plan_adapter
        from p2pnet.training.data.community_data import mix_references
        from p2pnet.training.data.training_data import TrainingData
        from p2pnet.training.fine_tuning import FineTuning

        request = FineTuning.parse(
            adapter,
            max_length=max_length,
            epochs=epochs,
            batch_size=batch_size,
            rehearsal=rehearsal,
        )
        data = TrainingData(datasets, max_length=max_length) if datasets else None
        with common.connect() as client:
            with suppress(UsageError):  # there is no training mix
                data = data or TrainingData(
                    client.run(mix_references(client.session, "planning for")),
                    max_length=max_length,
                )
            found = client.run(plan_adapter(
                client.session, spec.as_posix(), request, data=data,
                weights=weights or "", context=context or 0,
            ))  # fmt: skip
        common.print(found, () if "error" in found else list(_adapter_text(found)))
        if "error" in found:
            raise _refusal(found)
        _check_disk(found)
    elif max_length or weights or context or datasets[1:]:
        raise UsageError(
            "--max-length, --weights, --context and several --data are for a language model's "
            "adapter: add --adapter r=8"
        )
    else:
        _plan_spec(spec, batch_size, "".join(datasets), common)


def _plan_spec(spec: Path, batch_size: int | None, dataset: str, common: CommonOptions) -> None:
    from p2pnet.client.auto_settings import OPEN, choose, explain
    from p2pnet.graph.colocation import regrouped
    from p2pnet.graph.spec import load_spec
    from p2pnet.graph.swarm_defaults import spec_defaults
    from p2pnet.graph.training_mode import mode_of
    from p2pnet.training.strategy_choice import strategy_of

    def load(defaults: Mapping[str, object], chosen: Mapping[str, int]) -> CompiledGraph:
        return regrouped(load_spec(spec, {**defaults, **chosen}))

    graph = load({}, {})
    batch_size = batch_size or mode_of(graph).usual_batch_size
    step_s = 0.0 if graph.is_packed else strategy_of(graph).measure_step_s(graph, batch_size)
    with common.connect() as client:
        data = client.dataset(dataset) if dataset else None
        samples = data["samples"] if data else 0
        in_swarm = partial(load, spec_defaults(client.run(client.session.policy())))
        choosing = choose(
            client.session, in_swarm, batch_size=batch_size, step_s=step_s, job_samples=samples
        )
        made, found = client.run(choosing)
        found |= {key: getattr(made, key) for key in OPEN}
        if data:
            found["data"] = data
    common.print(found, () if "error" in found else [*_text(found), *explain(graph, made)])
    if "error" in found:
        raise UsageError(refusal_text(graph.name, found["error"]))
    _check_disk(found)


def _check_disk(found: dict[str, Any]) -> None:
    if why := found.get("disk_error"):
        raise UsageError(why)


def _adapter_text(found: dict[str, Any]) -> Iterator[str]:
    from p2pnet.graph.adapters import adapted_modules_text
    from p2pnet.training.expected_time import recipe_text

    yield f"{found['name']} fits{'' if found['imported'] else ', once the model is imported'}."
    modules, is_mixture = found["target_modules"], found["frozen_experts"]
    yield f"{adapted_modules_text('It', modules, is_mixture=is_mixture)}."
    yield from _training_text(found) if "training" in found else _text(found)
    if "training" in found:
        yield from _workers_text(found)
    if epoch := found.get("epoch"):
        yield (
            f"An epoch of {counted(epoch['samples'], 'sample')} ({epoch['tokens']:,} tokens) takes "
            f"about {format_duration(epoch['seconds'])}."
        )
    if job := found.get("job"):
        yield f"{recipe_text(found['name'], job)}."
    if found.get("displaces"):
        yield "Idle models will go to disk for it, and cannot answer from there while it trains."
    if warning := found.get("release_warning"):
        yield warning


def _training_text(found: dict[str, Any]) -> Iterator[str]:
    from p2pnet.client.callbacks import format_rate

    training, hosts = found["training"], found["training"]["hosts"]
    how = "on one host" if len(hosts) == 1 else f"as a pipeline on {len(hosts)} hosts"
    if found["rounds"]:
        count = found["rounds"].get("machines", len(hosts))
        how = f"in rounds on {count} peer{'s' * (count > 1)}"
    yield (
        f"It trains {how}, with {training['weights']} weights and samples of up to "
        f"{training['max_length']:,} tokens:"
    )
    for host in hosts[:_ROWS_MAX]:
        memory, shared = format_size(host["memory_bytes"]), host["shared_bytes"]
        memory += f" besides the base model's {format_size(shared)} of weights" if shared else ""
        again = "no recomputation"
        if saved := host["recomputation_saves_bytes"]:
            again = f"recomputes {host['recomputed']:.0%} of its layers"
            again += f" (none with {format_size(saved)} more --memory)"
        if host.get("streams"):
            memory += ", with the weights on its disk"
        if missing := host.get("missing_bytes"):
            again = f"it needs {format_size(missing)} more --memory for these samples"
        yield f"  {host['peer_id']}: {memory}; {again}"
    if len(hosts) > _ROWS_MAX:
        yield f"  ... and {len(hosts) - _ROWS_MAX} more; --json shows all"
    yield (
        f"About {format_rate(training['tokens_per_s'])} tokens/s: a step of "
        f"{counted(found['batch_size'], 'sample')} of {training['sample_tokens']:,} tokens takes "
        f"{format_duration(training['step_s'])}."
    )
    yield from _rounds_text(found)


def _rounds_text(found: dict[str, Any]) -> Iterator[str]:
    from p2pnet.graph.round_needs import PROCESS_BYTES

    rounds = found["rounds"]
    if not rounds:
        return
    yield from found.get("participation", {}).get("warnings", ())
    for role, needs in rounds.get("needs", {}).items():
        sizes = {key: format_size(size_bytes) for key, size_bytes in needs.items()}
        yield (
            f"A {role} node needs {sizes['memory_bytes']} of memory and {sizes['disk_bytes']} of "
            f"disk, and transfers about {sizes['round_bytes']} per round."
        )
        if role == "volunteer" and 0 < needs["least_memory_bytes"] < needs["memory_bytes"]:
            yield (
                f"With less, down to {sizes['least_memory_bytes']}, it reads the weights from its "
                "disk, layer by layer."
            )
    if rounds.get("needs"):
        yield f"Each node's process takes about {format_size(PROCESS_BYTES)} of memory besides."
    if rounds.get("download_s", 0) >= 1:
        yield f"The model takes about {format_duration(rounds['download_s'])} to reach all members."
    if rounds["trainers"] > 1:
        yield (
            f"In a round of {format_duration(rounds['round_s'])}, {rounds['trainers']:.3g} peers "
            f"train {rounds['steps']} steps of {rounds['batch']:.2g} samples: "
            f"{rounds['speedup']:.1f} times as fast as one machine."
        )
    if rounds["speedup"] < _HELPS_MIN:
        yield "Rounds do not help here: without them, one machine would end sooner."
    if rounds["seconds"] is None:
        yield f"In a long job, {rounds['outlook']}. --data shows the time for a dataset."
    else:
        yield f"For this data, {rounds['outlook']}."
        if advice := rounds.get("advice"):
            yield f"{advice[0].upper()}{advice[1:]}."
        if "epoch" not in found:
            yield f"An epoch takes about {format_duration(rounds['seconds'])}."


def _workers_text(found: dict[str, Any]) -> Iterator[str]:
    workers = found["workers"]
    if workers["offered"] > 1:
        advice = f": {workers['advice']}" if workers["advice"] else ""
        yield f"A step uses {workers['used']} of a host's {workers['offered']} cores{advice}."


def _refusal(found: dict[str, Any]) -> UsageError:
    """The error for an adapter that does not fit, with the closest settings that would."""
    text, given = refusal_text(found["name"], found["error"]), found["settings"]
    # Fewer bits do less harm than samples that are cut off.
    best = max(found["alternatives"], key=lambda each: each["max_length"], default=given)
    changes = {key: value for key, value in best.items() if value != given[key]}
    return FitsWithError(changes, text) if changes else UsageError(text)


def _text(found: dict[str, Any]) -> Iterator[str]:
    # Plain lines rather than a table fitted to the terminal, so that ids are not truncated.
    line = "{:16}  {:52}  {:>9}  {:>9}  {:>9}  {}"
    yield line.format("VNode", "Peer", "Memory", "Step", "Score", "Group").rstrip()
    for row in found["placements"]:
        memory = format_size(row["memory_bytes"])
        step, score = f"{row['step_ms']:.1f} ms", f"{row['score']:.1f} ms"
        yield line.format(row["vnode"], row["peer_id"], memory, step, score, row["group"]).rstrip()
    others = dict.fromkeys(p for row in found["placements"] for p in row["copies"])
    if others:
        yield f"Other replicas on: {', '.join(others)}"
    if "training" in found:
        yield from _training_text(found)
    elif rounds := found.get("rounds"):
        yield f"A step of {found['batch_size']} samples takes {rounds['step_ms']:.0f} ms here."
        yield (
            f"Peers that can train it in rounds: {rounds['peers']}. Together they process "
            f"{rounds['times']:.1f} times as many samples as this machine alone: a round takes "
            f"{rounds['round_s']:.1f} s, {rounds['sharing_s']:.1f} s of it to exchange updates."
        )
        yield from _rounds_text(found)
    else:
        predicted, edge = found["predicted"], found["predicted"]["slowest_edge"]
        host = predicted["slowest_host" if edge else "busiest_host"]
        transfer = f", {edge['ms']:.0f} ms between {edge['from']} and {edge['to']}" if edge else ""
        yield (
            f"A step of {found['batch_size']} samples would take about "
            f"{predicted['step_ms']:.0f} ms ({predicted['samples_per_s']:.0f} samples/s), "
            f"{host['ms']:.0f} ms of it on {host['peer_id']}{transfer}."
        )
        if better := predicted["pipelined"]:
            yield (
                f"With `micro_batches: {better['micro_batches']}` in its spec: about "
                f"{better['step_ms']:.0f} ms."
            )
    yield from _workers_text(found)
    for row in found["copies"][1:]:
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
        yield Styled(f"Warning: {warning['text']}.", fg="yellow")
    if warning := found["kernel_warning"]:
        yield Styled(f"Warning: {warning}.", fg="yellow")
