"""Commands that change or export a network: submit, access, revert, export and cancel."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pnet.base.units import parse_duration
from p2pnet.cli.options import (
    WEIGHT_FORMAT,
    AnyPath,
    Command,
    CommonOptions,
    Integer,
    Parsed,
    SectionedCommand,
    client_options,
    option,
    overwrite_option,
)
from p2pnet.cli.progress_bar import ProgressBar
from p2pnet.errors import UsageError
from p2pnet.platforms.terminal import command_line

if TYPE_CHECKING:
    from p2pnet.client.networks import NetworkInfo
    from p2pnet.graph.compiled import CompiledGraph


_USES = {"train": "train it", "infer": "run inference", "export": "export its weights"}


AccessLists = Mapping[str, tuple[str, ...]]  # by use, like `access` in a spec


def access_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds --train, --infer and --export. The command receives those given as `access`."""

    @wraps(command)
    def call(**given: Any) -> Any:
        access = {use: who for use in _USES if (who := given.pop(use))}
        return command(access=access, **given)

    for use, action in reversed(_USES.items()):
        option(
            f"--{use}", multiple=True, metavar="owner|anyone|PEER",
            help=f"The network's access rule for who may {action}; repeatable for several peers.",
        )(call)  # fmt: skip
    return call


_SUBMIT_SECTIONS = {
    "The network": "--name --check --keep",
    "Access": "--train --infer --export --charter",
    "Placement": "--hosts-min --hosts-max --orchestrator --allow --claims-max --expires",
}


@click.command(cls=SectionedCommand, sections=_SUBMIT_SECTIONS, example="submit digits")
@click.argument("spec", type=AnyPath(path_type=Path))
@click.option("--name", default=None, show_default="as in the spec", help="The network's name.")
@option(
    "--orchestrator", default="", metavar="PEER", advanced=True,
    help="The peer that orchestrates the network first; another takes over if it fails. Default: "
    "the local node, or with --bootstrap the member closest to the name.",
)  # fmt: skip
@option(
    "--allow", multiple=True, metavar="PEER", advanced=True,
    help="Allow only this peer to orchestrate the network; repeatable. Default: any peer.",
)  # fmt: skip
@access_options
@option(
    "--charter", default="", metavar="ID", advanced=True,
    help="Let this charter control access to the network, and have its volunteers host it.",
)  # fmt: skip
@option(
    "--check", type=click.Choice(["off", "auto", "all"]), show_default="as in the spec",
    help="Have other peers verify a sample of the training (auto), or all of it, which is the "
    "default in a public swarm.",
)  # fmt: skip
@option(
    "--keep", type=Integer(2, 16), metavar="N", show_default="as in the spec, else 2",
    help="Keep the states of the last N commits, for `p2pnet revert`.",
)  # fmt: skip
@option(
    "--hosts-min", type=Integer(1), metavar="N",
    help="Spread the network over at least N hosts, even if fewer would be faster.",
)  # fmt: skip
@option("--hosts-max", type=Integer(1), metavar="N", help="Use at most N hosts at a time.")
@option(
    "--claims-max", type=Integer(1), metavar="N", advanced=True,
    help="Allow at most N placements over the network's lifetime.",
)  # fmt: skip
@option(
    "--expires", "expires_in_s", type=Parsed("duration", parse_duration), metavar="DURATION",
    show_default="never", advanced=True,
    help="Allow no new placements after this time, such as 30d.",
)  # fmt: skip
@client_options
def submit(spec: Path, access: AccessLists, common: CommonOptions, **options: Any) -> None:
    """Submit a network and wait until it is placed.

    SPEC is a YAML file, or `digits`, which comes with p2pnet. The network is signed with the key
    `owner` in --data-dir. In a community only governors submit, and its charter decides access.
    In a swarm, by default only you may train it, and in a public one only you may export it.

    Unless the spec sets them, `micro_batches` is chosen so that several cores, or a pipeline of
    machines, share a step, and `batch_max` is lowered to 32 or less if 1024 does not fit in memory.

    JSON: {"network_id", "name", "vnodes", "orchestrator", "micro_batches", "batch_max"}.
    """
    from p2pnet.client.auto_settings import explain
    from p2pnet.graph.spec import load_spec, with_access

    given = {key: value for key, value in options.items() if value is not None}
    graph = with_access(load_spec(spec), access)  # reports an invalid spec before connecting
    with common.connect() as client:
        network = client.submit(spec, access=access, **given)
        placed_graph = network.graph
    info = network.info
    row = {"network_id": info.network_id, "name": info.name, "vnodes": list(info.vnodes)}
    placed = f"{info.name} ({info.network_id}) is placed: {len(info.vnodes)} VNodes."
    lines = [f"{placed} {_what_next(placed_graph)}", *_who_may(placed_graph.access.shown(), info)]
    lines += explain(graph, placed_graph)
    chosen = {"micro_batches": placed_graph.micro_batches, "batch_max": placed_graph.batch_max}
    common.print(row | {"orchestrator": info.orchestrator} | chosen, lines)


def _who_may(access: Mapping[str, str | list[str]], network: NetworkInfo) -> Iterator[str]:
    from p2pnet.records.manifest import community_of

    owner = "the governors" if community_of(network.manifest) else "owner"
    names = {"owner": owner, "anyone": "any member"}
    for use, what in _USES.items():
        who = access[use]
        yield f"May {what}: {names[who] if isinstance(who, str) else ', '.join((owner, *who))}."


@click.command(cls=Command, example="access digits")
@click.argument("name")
@access_options
@client_options
def access(name: str, access: AccessLists, common: CommonOptions) -> None:
    """Show who may use a network, or change that if you submitted it.

    Hosts learn of a change within seconds. A change of --export only protects later commits, since
    earlier ones may already have been fetched.

    JSON: {"train", "infer", "export"}, like `access` in a spec.
    """
    with common.connect() as client:
        network = client.network(name)
        terms = network.access(**access)
    common.print(terms, _who_may(terms, network.info))


def _what_next(graph: CompiledGraph) -> str:
    from p2pnet.data.fitting import reads_tokens
    from p2pnet.graph.catalogue.losses_and_optimizers import GIVEN_GRADIENT
    from p2pnet.graph.settings import TRAIN
    from p2pnet.records.access import OWNER

    if graph.experts == TRAIN:
        how = "Callers train it through `p2pnet gateway hivemind`"
        if graph.may_train == OWNER:
            return f"{how}, once you allow that with `p2pnet access {graph.name} --train anyone`."
        return f"{how}."
    if graph.loss.type == GIVEN_GRADIENT:
        return "Train it from Python, with your own gradients of the output."
    shapes = [spec.shape for spec in graph.inputs.values()]
    example = "digits:train" if shapes == [(64,)] else "FILE.npz"
    if reads_tokens(graph):
        example = "text:FILE"
    return f"Train it with `p2pnet train {graph.name} --data {example}`."


@click.command(cls=Command, example="revert digits --list")
@click.argument("name")
@click.option(
    "--to", type=Integer(0), default=None, metavar="STEP", show_default="the one before the last",
    help="Return to the commit of this step, and undo all later ones.",
)  # fmt: skip
@click.option("--list", "only_list", is_flag=True, help="Only list the available commits.")
@client_options
def revert(name: str, to: int | None, only_list: bool, common: CommonOptions) -> None:
    """Undo the last commits of your network.

    The network continues from an earlier commit. A training run in progress fails, and a job that
    started after that commit is stopped. Peers keep the last two commits, the one from which the
    last run began, and those of `train --keep`; with `submit --keep N` also earlier ones, as long
    as they have space.

    JSON: {"step"}; with --list, a list of {"step", "feeder", "loss", "run_start"}, where `feeder`
    is the peer that trained the commit, and `run_start` whether the last run began from it.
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
    start = "; the last run began here" if row["run_start"] else ""
    return f"step {row['step']}{loss}{feeder}{start}"


@click.command(cls=Command, example="export tuned --output tuned.gguf")
@click.argument("name")
@click.option(
    "--output", required=True, type=AnyPath(path_type=Path),
    help="The file to write: .safetensors, .npz, .pt or .onnx. For an imported model, also .gguf, "
    "or a new directory for transformers (an adapter: for peft).",
)  # fmt: skip
@overwrite_option
@click.option("--merge", is_flag=True, help="Merge an adapter into the model; .gguf implies it.")
@click.option(
    "--weights", type=WEIGHT_FORMAT, metavar="FORMAT",
    help="The format of the exported weights: float32 (a directory's default) or bfloat16; for "
    ".gguf also int8 or int4.",
)  # fmt: skip
@click.option(
    "--step", type=Integer(0),
    help="Export an earlier commit that was kept (`train --keep`), or a charter's earlier release.",
)  # fmt: skip
@option(
    "--sign", "key_file", type=AnyPath(dir_okay=False, exists=True, path_type=Path), metavar="KEY",
    advanced=True,
    help="Sign with the private release key (PEM) of the charter NAME. Writes OUTPUT.sig, or "
    "model.sig in a directory, for `model_signing verify key`.",
)  # fmt: skip
@client_options
def export(
    name: str,
    output: Path,
    overwrite: bool,
    merge: bool,
    weights: str | None,
    step: int | None,
    key_file: Path | None,
    common: CommonOptions,
) -> None:
    """Write a network's last committed weights to a file.

    If the network cannot run, as when the other machines are gone, its owner gets the last commit
    that their own node holds, and is told its step. If a stranger has orchestrated it in a public
    swarm, its owner must choose between their own node's last commit and a later one, by --step.

    Tensors are named VNODE.PARAM, or as in the state_dict of a torch module. An ONNX file has the
    network's named inputs, a dynamic batch size, and one output, "output". A release is verified
    against the digest that its governors signed; `p2pnet charter verify` does the same for the
    written file.

    JSON: {"tensors", "model_digest", "release_digest"}. The digest is the SHA-256 of the tensors
    (as VNODE.PARAM, before --merge and --weights) in name order: name, dtype and shape, each
    followed by a zero byte, then the little-endian data. `release_digest` is the signed digest or
    null.
    """
    from p2pnet.api.network_weights import check_weights_path
    from p2pnet.client.exported_files import ONNX, signature_path
    from p2pnet.client.release_checks import signed_digest

    if not (output.is_dir() or merge):
        check_weights_path(output)
    if output.suffix.lower() == ONNX:
        from p2pnet.from_torch.onnx_file import check_onnx

        check_onnx()
    with common.connect() as client, ProgressBar("writing tensors") as bar:
        network = client.network(name)
        if step and network.info.charter:
            network, step = client.network(f"{name}@{step}"), None
        written = network.export(
            output,
            step,
            sign=key_file or "",
            merge=merge,
            weights=weights or "",
            overwrite=overwrite,
            progress=bar.show,
        )
    digest, signed = written.model_digest, signed_digest(network.info)
    signature = "" if key_file is None else f" Signed: {signature_path(output)}."
    lines = [f"{written.tensors} tensors written to {output}. Model digest {digest}.{signature}"]
    if signed:
        whose = "its governors signed" if network.info.charter else "its manifest names"
        lines += [
            f"They are the release {network.name}, with the digest that {whose}."
            if digest == signed
            else f"They are the adapter of the release {network.name}. With its base model they "
            f"have the digest that {whose}: {signed}."
        ]
    if written.modelfile:
        lines += [f"For Ollama: ollama create NAME --file {command_line(str(written.modelfile))}"]
    row = {"tensors": written.tensors, "model_digest": digest, "release_digest": signed or None}
    common.print(row, lines)


@click.command(cls=Command, example="cancel digits")
@click.argument("name")
@click.option(
    "--reason", default="", metavar="TEXT",
    help="Why you cancel the network, in up to 200 characters. Other users see it.",
)  # fmt: skip
@client_options
def cancel(name: str, reason: str, common: CommonOptions) -> None:
    """Cancel a network that you submitted, permanently.

    Export its weights first: members delete them, unless another network such as an adapter or a
    release uses them. Offline members do so when they return. The name is free again within a
    minute.

    JSON: {"network_id", "name", "closed": true}.
    """
    with common.connect() as client:
        network = client.network(name)
        network.cancel(reason)
    info = network.info
    row = {"network_id": info.network_id, "name": info.name, "closed": True}
    text = f"{info.name} ({info.network_id}) is closed: it can no longer be hosted or trained."
    common.print(row, text)
