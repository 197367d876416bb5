"""`p2pnet demo`: shows a local swarm that survives kills, or a community of strangers."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from p2pnet.base.output_files import check_output
from p2pnet.cli.options import Command, Integer, NewFile, json_option, option, overwrite_option
from p2pnet.cli.output import print_result


@click.command(cls=Command, example="demo --community")
@click.option("--nodes", type=Integer(3, 32), default=5, show_default=True, help="Number of nodes.")
@click.option("--no-kill", is_flag=True, help="Do not kill any nodes.")
@option(
    "--faulty-host", is_flag=True,
    help="Instead of killing nodes, make one host return wrong results, which others detect.",
)  # fmt: skip
@click.option(
    "--internet", is_flag=True,
    help="Emulate the internet with ten hosts, seven of them behind NAT. Needs Linux and root.",
)  # fmt: skip
@click.option(
    "--community", is_flag=True,
    help="Run a community, in which strangers train a language model together.",
)  # fmt: skip
@click.option(
    "--model", default="", metavar="MODEL",
    help="With --community: the model to train, as a directory or a name on the Hugging Face hub, "
    "or `tiny`, which needs no download.",
)  # fmt: skip
@click.option("--switch-off", is_flag=True, help="With --community: restart all nodes midway.")
@click.option(
    "--output", type=NewFile(), help="With --community: keep the model as this GGUF file."
)
@overwrite_option
@json_option
def demo(
    nodes: int,
    no_kill: bool,
    faulty_host: bool,
    internet: bool,
    community: bool,
    model: str,
    switch_off: bool,
    output: Path | None,
    overwrite: bool,
    as_json: bool,
) -> None:
    """Train on a local swarm while three of its nodes are killed.

    The result is compared with plain torch, bit for bit. On any mismatch it prints the end of each
    node's log and exits with 1. No process is left behind.

    With --internet each host runs in its own network namespace, and the demo shows how calls reach
    those behind NAT. It then limits their bandwidth and trains another network for one DiLoCo
    round. This needs Linux, root, nftables and a few minutes.

    With --community one person founds a community, and three join by its link. They teach
    SmolLM2-135M-Instruct (or a tiny model, if that cannot be downloaded) invented facts, while one
    of them cheats and one is killed. --internet then puts the three behind NAT, at 20 Mbit/s.

    \b
    JSON, one line each:
    {"event": "said", "text"}
    {"event": "phase", "name", "seconds"}
    {"nodes", "killed", "condemned", "relocations", "accuracy", "vnodes", "steps",
     "model_digest", "equals_torch", "seconds"}: the last line
    killed: {"peer_id", "what", "seconds"}: the time until the next step was decided
    condemned: the quarantined hosts
    --internet adds "hosts", a list of {"peer_id", "place"}; "ways", a list of routes
    {"from", "to", "how"} with indexes into "hosts"; and "round": {"hosts", "counted", "seconds"}
    With --community the last line is {"charter", "link", "model", "steps", "quarantined",
     "facts", "known_before", "known_after", "release_digest", "gguf_bytes", "seconds"}
    """
    if community:
        if nodes != 5 or no_kill or faulty_host:
            raise click.UsageError("--community takes none of --nodes, --no-kill and --faulty-host")
        if output is not None:
            check_output(output, overwrite=overwrite)
        return _community_demo(model, internet, switch_off, output, as_json)
    if model or switch_off or output:
        raise click.UsageError("--model, --switch-off and --output need --community")
    if internet and faulty_host:
        raise click.UsageError("--internet and --faulty-host are two demos: choose one")
    if internet and nodes != 5:
        raise click.UsageError("--internet has ten hosts: leave out --nodes")
    if nodes < 5 and not no_kill and not faulty_host:
        raise click.UsageError("fewer than 5 nodes cannot survive three kills: add --no-kill")
    from p2pnet.demo.internet_demo import run_demo_internet
    from p2pnet.demo.local_demo import DemoSwarm, Reporter, run_demo

    kill = not no_kill and not faulty_host
    with Reporter(as_json) as report:
        if internet:
            result = run_demo_internet(kill, report)
        else:
            result = run_demo(DemoSwarm(), nodes, report, kill=kill, faulty_host=faulty_host)
    print_result(result, as_json, _text(result, report.phases))


def _community_demo(
    model: str, behind_nat: bool, switch_off: bool, output: Path | None, as_json: bool
) -> None:
    from p2pnet.demo.community_demo import run_community_demo
    from p2pnet.demo.local_demo import Reporter

    if output is not None and output.suffix != ".gguf":
        raise click.UsageError("--output is a GGUF file: end its name with .gguf")
    with Reporter(as_json) as report:
        result = run_community_demo(
            report,
            model,
            behind_nat=behind_nat,
            switch_off=switch_off,
            output=output and output.resolve(),
        )
    text = (
        f"The release knows {result['known_after']} of {result['facts']} invented facts, and the "
        f"base model {result['known_before']}. {result['steps']} steps, one kill and one cheater "
        f"took {result['seconds']:.0f} s in total."
    )
    print_result(result, as_json, [text, *([f"The model is in {output}."] if output else [])])


def _text(result: dict[str, Any], phases: list[tuple[str, float]]) -> Iterator[str]:
    yield ""
    yield "VNodes and their hosts, from the DHT:"
    for row in result["vnodes"]:
        yield f"  {row['vnode']:6} {row['peer_id']}  claim {row['epoch']}"
    if result["relocations"]:
        yield "Relocated:"
    # durations are omitted: only the orchestrator at the time knew them
    for move in result["relocations"]:
        hosts = f"…{move['from'][-8:]} -> …{move['to'][-8:]}"
        yield f"  {move['vnode']:6} {hosts} ({move['reason']})"
    for kill in result["killed"]:
        yield (
            f"Killed: …{kill['peer_id'][-8:]}, {kill['what']}: the next step was decided "
            f"{kill['seconds']:.1f} s later"
        )
    for host in result["condemned"]:
        yield f"Quarantined: …{host['peer_id'][-8:]}, for a wrong result in step {host['step']}"
    yield "Phases: " + ", ".join(f"{name} {s:.1f} s" for name, s in phases)
    yield f"Model digest {result['model_digest']}, bit for bit the same as plain torch."
    yield (
        f"Test accuracy {result['accuracy']:.4f} after {result['steps']} steps and "
        f"{len(result['killed'])} kills, {result['seconds']:.0f} s in total."
    )
