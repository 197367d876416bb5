"""The verbs that change or export a network: submit, train, export, cancel."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pnet.base.units import parse_duration
from p2pnet.cli.options import AnyPath, CommonOptions, Integer, Parsed, client_options
from p2pnet.errors import UsageError

if TYPE_CHECKING:
    from p2pnet.graph.compiled import CompiledGraph


may_train_option = click.option(
    "--train", "may_train", multiple=True, metavar="owner|anyone|PEER",
    help="Who may train it; repeatable for several peers.",
)  # fmt: skip
may_infer_option = click.option(
    "--infer", "may_infer", multiple=True, metavar="owner|anyone|PEER",
    help="Who may ask it for outputs; repeatable for several peers.",
)  # fmt: skip
may_export_option = click.option(
    "--export", "may_export", multiple=True, metavar="owner|anyone|PEER",
    help="Who may have its weights; repeatable for several peers.",
)  # fmt: skip


@click.command()
@click.argument("spec", type=AnyPath(path_type=Path))
@click.option("--name", default=None, show_default="as in the spec", help="The network's name.")
@click.option(
    "--orchestrator", default="", metavar="PEER",
    help="The first orchestrator. If it dies meanwhile, the next one is asked. Default: the local "
    "node, or with --bootstrap the member closest to the name.",
)  # fmt: skip
@click.option(
    "--allow", multiple=True, metavar="PEER",
    help="Allow only this peer to orchestrate it; repeatable. Default: any peer.",
)  # fmt: skip
@may_train_option
@may_infer_option
@may_export_option
@click.option(
    "--charter", "charter_id", default="", metavar="ID",
    help="Who may use it is as this charter says, whose volunteers host it (docs/governance.md).",
)  # fmt: skip
@click.option(
    "--keep", type=Integer(2, 16), default=None, metavar="N",
    show_default="as in the spec, else 2",
    help="Keep the states of so many commits, to which `p2pnet revert` can return.",
)  # fmt: skip
@click.option(
    "--hosts-min", type=Integer(1), default=None, metavar="N",
    help="Spread it over at least N hosts, though one may be faster.",
)  # fmt: skip
@click.option(
    "--hosts-max", type=Integer(1), default=None, metavar="N",
    help="Use at most N hosts at a time.",
)  # fmt: skip
@click.option(
    "--claims-max", type=Integer(1), default=None, metavar="N",
    help="Allow at most N placements over its lifetime.",
)  # fmt: skip
@click.option(
    "--expires", type=Parsed("duration", parse_duration), default=0.0, metavar="DURATION",
    show_default="never",
    help="Allow no new placements after this time, such as 30d.",
)  # fmt: skip
@client_options
def submit(
    spec: Path,
    name: str | None,
    orchestrator: str,
    allow: tuple[str, ...],
    may_train: tuple[str, ...],
    may_infer: tuple[str, ...],
    may_export: tuple[str, ...],
    charter_id: str,
    keep: int | None,
    hosts_min: int | None,
    hosts_max: int | None,
    claims_max: int | None,
    expires: float,
    common: CommonOptions,
) -> None:
    """Submit a network and wait until it is placed.

    SPEC is a YAML file, or `digits`, which comes with p2pnet.

    The key `owner` in --data-dir signs it. Batches of a network that several machines
    share are cut into `micro_batches`, if the spec does not say how many and that is faster; and
    `batch_max` is 32 or less if there is no memory for 1024.

    JSON: {"network_id", "name", "vnodes", "orchestrator", "micro_batches", "batch_max"}.
    """
    from p2pnet.client.auto_settings import explain
    from p2pnet.graph.spec import load_spec, with_access

    access = access_of(may_train, may_infer, may_export)
    graph = with_access(load_spec(spec), access)  # reports an invalid spec before connecting
    with common.connect() as client:
        network = client.submit(
            spec,
            name=name,
            orchestrator=orchestrator,
            allow=allow,
            hosts_min=hosts_min or 0,
            hosts_max=hosts_max or 0,
            claims_max=claims_max or 0,
            expires_in_s=expires,
            access=access,
            keep=keep or 0,
            charter=charter_id,
        )
        made = network.graph
    info = network.info
    row = {"network_id": info.network_id, "name": info.name, "vnodes": list(info.vnodes)}
    placed = f"{info.name} ({info.network_id}) is placed: {len(info.vnodes)} VNodes."
    lines = [f"{placed} {_what_next(made)}", *_who_may(made.access.shown())]
    lines += explain(graph, made)
    chosen = {"micro_batches": made.micro_batches, "batch_max": made.batch_max}
    common.print(row | {"orchestrator": info.orchestrator} | chosen, lines)


def access_of(
    train: tuple[str, ...], infer: tuple[str, ...], export: tuple[str, ...]
) -> dict[str, tuple[str, ...]]:
    """What --train, --infer and --export say, as `access` in a spec."""
    uses = {"train": train, "infer": infer, "export": export}
    return {use: who for use, who in uses.items() if who}


_USES = {
    "train": "May train it",
    "infer": "May ask it for outputs",
    "export": "May have its weights",
}


def _who_may(access: Mapping[str, str | list[str]]) -> Iterator[str]:
    for use, what in _USES.items():
        who = access[use]
        yield f"{what}: {who if isinstance(who, str) else ', '.join(('owner', *who))}."


@click.command()
@click.argument("name")
@may_train_option
@may_infer_option
@may_export_option
@client_options
def access(
    name: str,
    may_train: tuple[str, ...],
    may_infer: tuple[str, ...],
    may_export: tuple[str, ...],
    common: CommonOptions,
) -> None:
    """Show who may use a network, or change it if you submitted it.

    Hosts know of a change within seconds. A change of --export counts for commits from then on:
    earlier ones may have been fetched. All keepers of the network's log must run this version.

    JSON: {"train", "infer", "export"}, as `access` in a spec.
    """
    with common.connect() as client:
        terms = client.network(name).access(**access_of(may_train, may_infer, may_export))
    common.print(terms, _who_may(terms))


def _what_next(graph: CompiledGraph) -> str:
    from p2pnet.data.fitting import reads_tokens
    from p2pnet.graph.catalogue.components import GIVEN_GRADIENT
    from p2pnet.graph.draft import TRAIN

    if graph.experts == TRAIN:
        return "Callers train it through `p2pnet gateway hivemind` (docs/hivemind.md)."
    if graph.loss.type == GIVEN_GRADIENT:
        return "Train it from Python, with your own gradients of the output (docs/models.md)."
    shapes = [spec.shape for spec in graph.inputs.values()]
    example = "digits:train" if shapes == [(64,)] else "FILE.npz"
    if reads_tokens(graph):
        example = "text:FILE"
    return f"Train it with `p2pnet train {graph.name} --data {example}`."


@click.command()
@click.argument("name")
@click.option(
    "--to", type=Integer(1), default=None, metavar="STEP", show_default="the one before the last",
    help="Return to the commit of this step, and undo all later ones.",
)  # fmt: skip
@click.option("--list", "only_list", is_flag=True, help="Only show which commits there are.")
@client_options
def revert(name: str, to: int | None, only_list: bool, common: CommonOptions) -> None:
    """Undo the last commits of your network.

    It goes on from an earlier one. A training run that goes on meanwhile fails, and a job that
    began later is stopped. Peers keep the last two commits, those of `train --keep`, and with
    `submit --keep N` earlier ones, as long as they have space.

    JSON: {"step"}; with --list a list of {"step", "feeder", "loss"}; feeder: who trained it.
    """
    if only_list and to is not None:
        raise UsageError("--list only shows commits: leave out --to, or --list")
    with common.connect() as client:
        network = client.network(name)
        if only_list:
            rows = network.commits()
            common.print(rows, map(_commit_line, rows), "There is no commit yet.")
            return
        before = network.learning_rate()
        step = network.revert(to)
        now = network.learning_rate()
    again = f" Its learning rate is {now:g} again." if now != before else ""
    common.print({"step": step}, f"{name} returns to step {step}.{again}")


def _commit_line(row: dict[str, Any]) -> str:
    loss = "" if row["loss"] is None else f", loss {row['loss']:.4f}"
    feeder = f", trained by {row['feeder']}" if row["feeder"] else ""
    return f"step {row['step']}{loss}{feeder}"


@click.command()
@click.argument("name")
@click.option(
    "--output", required=True, type=AnyPath(path_type=Path),
    help="The file to write: .safetensors, .npz or, for torch.load, .pt; or .onnx, for programs "
    "that compute the network. Of an imported model also a new directory, for transformers.",
)  # fmt: skip
@click.option(
    "--step", type=Integer(1), help="Of an earlier commit, if peers keep it (`train --keep`); of a "
    "charter, an earlier release.",
)  # fmt: skip
@click.option(
    "--sign", "key_file", type=AnyPath(dir_okay=False, exists=True, path_type=Path), metavar="KEY",
    help="The private key, as PEM, to the release key of the charter NAME. Writes OUTPUT.sig, or "
    "model.sig into a directory, which `model_signing verify key` checks.",
)  # fmt: skip
@client_options
def export(
    name: str, output: Path, step: int | None, key_file: Path | None, common: CommonOptions
) -> None:
    """Write a network's weights, as of its last commit, to a file.

    Names are VNODE.PARAM. Of an adapter, the output may also be a directory, for peft. An ONNX file
    has the network's inputs by their names, takes any number of samples, and gives "output".

    A release is first verified against the digest that its governors signed, and `p2pnet charter
    verify` does that for what was written.

    JSON: {"tensors", "model_digest", "release_digest"}. The digest is SHA-256 over the tensors in
    the order of their names: name, dtype and shape, each with a zero byte after it, and
    little-endian data. `release_digest`: the signed one, or null; it also covers the weights that
    an adapter's directory leaves out.
    """
    from p2pnet.client.extensions.release_signing import signature_path
    from p2pnet.client.release_checks import signed_digest
    from p2pnet.client.weights import ONNX, check_weights_path
    from p2pnet.vnode.state import model_digest

    if not output.is_dir():
        check_weights_path(output)
    if output.suffix.lower() == ONNX:
        from p2pnet.client.onnx_file import check_onnx

        check_onnx()
    with common.connect() as client:
        network = client.network(name)
        if step and network.info.charter:
            network, step = client.network(f"{name.partition('@')[0]}@{step}"), None
        weights = network.export(output, step, sign=key_file or "")
    digest, signed = model_digest(weights), signed_digest(network.info)
    signature = "" if key_file is None else f" Signed: {signature_path(output)}."
    lines = [f"{len(weights)} tensors written to {output}. Model digest {digest}.{signature}"]
    if signed:
        whose = "its governors signed" if network.info.charter else "its manifest names"
        lines += [
            f"They are the release {network.name}, with the digest that {whose}."
            if digest == signed
            else f"They are the adapter of the release {network.name}. With its base model they "
            f"have the digest that {whose}: {signed}."
        ]
    row = {"tensors": len(weights), "model_digest": digest, "release_digest": signed or None}
    common.print(row, lines)


@click.command()
@click.argument("name")
@click.option(
    "--reason", default="", metavar="TEXT", help="Shown to other users; up to 200 characters."
)
@client_options
def cancel(name: str, reason: str, common: CommonOptions) -> None:
    """End a network that you submitted, permanently.

    Export its weights first: members delete them, except those that another network uses, such as
    an adapter or a release. Members that are off do so when they return. Its name is free again
    within a minute.

    JSON: {"network_id", "name", "closed": true}.
    """
    with common.connect() as client:
        network = client.network(name)
        network.cancel(reason)
    info = network.info
    row = {"network_id": info.network_id, "name": info.name, "closed": True}
    text = f"{info.name} ({info.network_id}) is closed: it can no longer be hosted or trained."
    common.print(row, text)
