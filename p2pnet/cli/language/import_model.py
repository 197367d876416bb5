"""`p2pnet import`: makes a network from a language model's checkpoint."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from p2pnet.base.text import decode_text
from p2pnet.cli.options import (
    PEER,
    WEIGHT_FORMAT,
    AnyPath,
    CommonOptions,
    FiniteFloat,
    Integer,
    SectionedCommand,
    client_options,
    option,
)
from p2pnet.cli.output import print_json
from p2pnet.cli.progress_bar import ProgressBar
from p2pnet.errors import UsageError


class _Steps(Integer):
    """A round's number of steps, or `auto`."""

    name = "whole number or `auto`"

    def convert(
        self, value: Any, param: click.Parameter | None, context: click.Context | None
    ) -> Any:
        return value if value == "auto" else super().convert(value, param, context)


_IMPORT_SECTIONS = {
    "The model": "--name --context --weights --chat-template --draft-model --base-model --ignore",
    "Training": "--train --max-length --optimizer --lr --rounds --check",
    "Pre-training": "--from-scratch --tokenizer --seed",
}


@click.command(
    "import",
    cls=SectionedCommand,
    sections=_IMPORT_SECTIONS,
    example="import HuggingFaceTB/SmolLM2-135M-Instruct --name smol",
)
@click.argument("path", type=AnyPath(path_type=Path))
@click.option("--name", required=True, help="The network's name.")
@click.option(
    "--context", type=Integer(1), default=None, metavar="TOKENS", show_default="the model's own",
    help="The context length: the most tokens in a conversation.",
)  # fmt: skip
@click.option(
    "--weights", type=WEIGHT_FORMAT, default=None,
    show_default="the checkpoint's, or a smaller one if memory is short",
    help="Quantization: fewer bits need less memory and time, and are less accurate.",
)  # fmt: skip
@click.option(
    "--train", multiple=True, metavar="NODES",
    help="The layers that `p2pnet train` fine-tunes, such as layers.29 or norm; repeatable. All "
    "others are frozen.",
)  # fmt: skip
@click.option("--from-scratch", is_flag=True, help="Pre-train: start from random weights.")
@click.option(
    "--tokenizer", default="", metavar="MODEL",
    help="With --from-scratch: take the tokenizer from this directory, hub model or network.",
)  # fmt: skip
@click.option(
    "--max-length", type=Integer(1), default=None, metavar="TOKENS",
    show_default="the context, up to 2048",
    help="The most tokens in a training sample.",
)  # fmt: skip
@click.option(
    "--rounds", type=_Steps(0), default=None, metavar="STEPS",
    help="Train in rounds (DiLoCo) of this many steps. `auto` chooses their length, and is the "
    "default in a community; 0 trains without rounds.",
)  # fmt: skip
@option(
    "--check", type=click.Choice(["off", "auto", "all"]), default=None, advanced=True,
    help="Have other peers verify a sample of the training (auto), or all of it, which is the "
    "default in a public swarm.",
)  # fmt: skip
@click.option(
    "--optimizer", type=click.Choice(["AdamW", "Muon"], case_sensitive=False), default=None,
    show_default="AdamW; with --from-scratch Muon", help="The optimizer for training.",
)  # fmt: skip
@click.option(
    "--lr", type=FiniteFloat(0), default=None, metavar="RATE",
    show_default="0.0001; with --from-scratch by the optimizer and the hidden size",
    help="The learning rate.",
)  # fmt: skip
@option(
    "--seed", type=Integer(0), default=0, show_default=True, advanced=True,
    help="The random seed for --from-scratch.",
)  # fmt: skip
@click.option(
    "--chat-template", type=AnyPath(exists=True, dir_okay=False, path_type=Path), metavar="FILE",
    help="A Jinja chat template that replaces the model's own.",
)  # fmt: skip
@option(
    "--draft-model", default="", metavar="NETWORK",
    help="A small model with the same tokenizer, for speculative decoding: it saves round "
    "trips, and does not change the output.",
)  # fmt: skip
@option(
    "--base-model", default="", metavar="NETWORK",
    help="PATH is a LoRA adapter for this network, written by `p2pnet export` or PEFT.",
)  # fmt: skip
@option(
    "--ignore", multiple=True, metavar="KEY", advanced=True,
    help="Import the model although this key of its config.json or generation_config.json cannot "
    "be applied; repeatable. `adapter_config.json` leaves out an adapter in its directory.",
)  # fmt: skip
@option(
    "--progress", is_flag=True, advanced=True,
    help='With --json, first print lines such as {"event": "stored", "bytes": 1, "total": 4, '
    '"share": 0.25, "seconds_left": 3.0}; for a download, "downloaded".',
)  # fmt: skip
@option(
    "--orchestrator", default="", type=PEER, metavar="PEER", advanced=True,
    help="The peer that orchestrates the network first.",
)  # fmt: skip
@client_options
def import_model(
    path: Path,
    name: str,
    context: int | None,
    weights: str | None,
    train: tuple[str, ...],
    from_scratch: bool,
    tokenizer: str,
    check: str | None,
    optimizer: str | None,
    lr: float | None,
    seed: int,
    chat_template: Path | None,
    draft_model: str,
    base_model: str,
    ignore: tuple[str, ...],
    progress: bool,
    orchestrator: str,
    common: CommonOptions,
    **training: Any,  # for a model and an adapter alike
) -> None:
    """Import a language model as a network, for `chat` and `api`.

    PATH is a checkpoint directory (config.json, safetensors, tokenizer.json), a GGUF file, or a
    model on the Hugging Face Hub: owner/name or owner/name/FILE.gguf, optionally with @REVISION.
    Families: Llama, Mistral, Phi, Gemma 3 and 4, Qwen 2 to 3.5, SmolLM, GPT-2, gpt-oss, and BERT
    for embeddings. If an import is interrupted, the same command resumes it.

    With --from-scratch only the config is read, so PATH may be a lone config.json.

    JSON: {"network_id", "name", "vnodes", "parameters", "context", "weights", "orchestrator"}.
    """
    from p2pnet.language.checkpoints import hub
    from p2pnet.language.models.families import FINE_TUNING_LR

    events = progress and common.as_json
    template = "" if chat_template is None else decode_text(chat_template.read_bytes())
    if chat_template is not None and not template.strip():
        raise UsageError(f"{chat_template} is empty: it must contain a Jinja template")
    if base_model and (from_scratch or tokenizer or seed):
        raise UsageError("--base-model imports an adapter: leave out the options for pre-training")
    if optimizer and not (train or from_scratch or base_model):
        raise UsageError(
            "--optimizer is for training: add --train or --from-scratch, or use "
            "`p2pnet train --adapter r=8,optimizer=Muon`"
        )
    chosen: dict[str, Any] = {} if optimizer is None else {"type": optimizer}
    if lr is not None or (optimizer and not from_scratch):
        chosen["lr"] = FINE_TUNING_LR if lr is None else lr
    if base_model and (context or weights or train or draft_model or orchestrator or ignore):
        click.echo(
            "p2pnet: --context, --weights, --train, --draft-model, --orchestrator and --ignore "
            "have no effect with --base-model: to change these, import the base model with them",
            err=True,
        )
    downloaded = _progress_events("downloaded") if events else None
    if base_model and hub.is_name(path):
        path = hub.download(path.as_posix(), downloaded, adapter=True)
    with (
        common.connect() as client,
        ProgressBar("sending weights") as bar,
    ):
        if base_model:
            network = client.network(base_model).adapter(
                path=path,
                name=name,
                lr=FINE_TUNING_LR if lr is None else lr,
                check=check or "",
                chat_template=template,
                optimizer=optimizer or "",
                **training,
            )
        else:
            network = client.import_model(
                path,
                name=name,
                context=context or 0,
                weights=weights or "",
                train=train,
                optimizer=chosen or None,
                orchestrator=orchestrator,
                chat_template=template,
                draft_model=draft_model,
                stored=_progress_events("stored") if events else bar.show_mib,
                downloaded=downloaded,
                from_scratch=from_scratch,
                tokenizer=tokenizer,
                seed=seed,
                ignore=ignore,
                check=check or "",
                **training,
            )
        graph = network.graph
        text = network.tokenizer()
    info = network.info
    size = sum(math.prod(shape) for node in graph.nodes for shape in node.param_shapes.values())
    row = {
        "network_id": info.network_id,
        "name": info.name,
        "vnodes": list(info.vnodes),
        "parameters": size,
        "context": graph.context_tokens,
        "weights": graph.weights,
        "orchestrator": info.orchestrator,
    }
    use = f"chat {name}" if text.converses else f"generate {name} --prompt TEXT"
    use = use if text.writes else "api"
    use = f"train {name} --data text:FILE" if train or from_scratch else use
    common.print(
        row,
        f"{name} ({info.network_id}) is placed: {size:,} parameters in "
        f"{len(info.vnodes)} VNodes. Try `p2pnet {use}`.",
    )


def _progress_events(event: str) -> Callable[[int, int], None]:
    """A callback that prints a JSON progress event for each percent."""
    began, shown = time.monotonic(), -1

    def report(done: int, total: int) -> None:
        nonlocal shown
        share = done / max(total, 1)
        if int(100 * share) > shown:
            shown = int(100 * share)
            left_s = (time.monotonic() - began) * (1 / share - 1) if share else None
            numbers = {"bytes": done, "total": total, "share": share, "seconds_left": left_s}
            print_json({"event": event, **numbers})

    return report
