"""`p2pnet import` and `p2pnet chat`: importing a language model, and chatting with it."""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pnet.base.datadir import read_whole, write_whole
from p2pnet.base.text import decode_text
from p2pnet.base.versions import TRAINING_VERSION
from p2pnet.cli import still_working
from p2pnet.cli.input_options import release_option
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
from p2pnet.cli.output import print_generated, print_json
from p2pnet.cli.progress_bar import ProgressBar
from p2pnet.errors import NotFoundError, RemoteError, ResourceError, TooLongError, UsageError
from p2pnet.features.language.commands.options import local_option

if TYPE_CHECKING:
    from p2pnet.api.blocking import Client, Network

_History = list[Mapping[str, str]]
_HISTORY_BYTES_MAX = 64 << 20


@dataclass(slots=True)
class _Conversation:
    """A conversation as it is saved. `cut_off` says that the model did not end its last reply."""

    messages: _History = field(default_factory=list)
    cut_off: bool = False


class _Steps(Integer):
    """A round's number of steps, or `auto`."""

    name = "whole number or `auto`"

    def convert(
        self, value: Any, param: click.Parameter | None, context: click.Context | None
    ) -> Any:
        return value if value == "auto" else super().convert(value, param, context)


_IMPORT_SECTIONS = {
    "The model": "--name --context --weights --chat-template --draft-model --base-model",
    "Training": "--train --max-length --optimizer --lr --rounds --check --training-version",
    "Pre-training": "--from-scratch --tokenizer --seed",
}


@click.command("import", cls=SectionedCommand, sections=_IMPORT_SECTIONS)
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
    "--training-version", type=Integer(1, TRAINING_VERSION), default=None, metavar="N",
    advanced=True,
    help="The version of the training algorithm. With 2, nodes of p2pnet 0.3.0 can take part, and "
    "with 1 those of 0.2.0, but training is slower.",
)  # fmt: skip
@option(
    "--check", type=click.Choice(["auto", "all"]), default=None, advanced=True,
    help="Have other peers verify a sample of the training (auto), or all of it.",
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
    "--draft-model", alias="--guesser", default="", metavar="NETWORK",
    help="A small model with the same tokenizer, for speculative decoding: it saves round "
    "trips, and does not change the output.",
)  # fmt: skip
@option(
    "--base-model", alias="--adapts", default="", metavar="NETWORK",
    help="PATH is a LoRA adapter for this network, written by `p2pnet export` or PEFT.",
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
    from p2pnet.features.language.checkpoints import hub
    from p2pnet.features.language.models.families import FINE_TUNING_LR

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
    if base_model and (context or weights or train or draft_model or orchestrator):
        click.echo(
            "p2pnet: --context, --weights, --train, --draft-model and --orchestrator have no "
            "effect with --base-model: to change these, import the base model with them",
            err=True,
        )
    downloaded = _progress_events("downloaded") if events else None
    if base_model and hub.is_name(path):
        path = hub.download(path.as_posix(), downloaded)
    with (
        common.connect() as client,
        ProgressBar(not common.as_json, "Sending weights (MiB)") as bar,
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
        f"{name} ({info.network_id}) is placed: {size / 1e6:,.0f} million parameters in "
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


_CHAT_SECTIONS = {
    "The conversation": "--system --message --continue",
    "The model and its replies": "--step --local --tokens --temperature --seed",
    "Training examples": "--keep --correct",
}


@click.command(cls=SectionedCommand, sections=_CHAT_SECTIONS)
@click.argument("name")
@click.option("--system", default="", metavar="TEXT", help="The system prompt.")
@click.option("--message", default=None, metavar="TEXT", help="Send one message and exit.")
@click.option(
    "--continue", "resume", is_flag=True, help="Resume the last conversation with this model."
)
@click.option(
    "--tokens", type=Integer(1, 1_000_000), default=1000, show_default=True, metavar="N",
    help="The maximum number of tokens in a reply.",
)  # fmt: skip
@click.option(
    "--temperature", type=FiniteFloat(0, 100), default=None, metavar="T",
    show_default="the model's default, or 0.7",
    help="The sampling temperature: 0 is greedy, and higher is more random.",
)  # fmt: skip
@click.option("--seed", type=Integer(0), default=0, show_default=True, help="The random seed.")
@click.option(
    "--keep", is_flag=True,
    help="Save the model's last reply as a training example on this machine, and exit.",
)  # fmt: skip
@click.option(
    "--correct", "correction", default=None, metavar="TEXT",
    help="Replace the model's last reply by TEXT, save that as a training example, and exit.",
)  # fmt: skip
@local_option
@release_option
@client_options
def chat(
    name: str,
    system: str,
    message: str | None,
    resume: bool,
    tokens: int,
    temperature: float | None,
    seed: int,
    keep: bool,
    correction: str | None,
    local: bool,
    common: CommonOptions,
) -> None:
    """Chat with a language model in the terminal.

    Each line is a message. Ctrl-C stops a reply or clears the line, and Ctrl-D ends the
    conversation. When it exceeds the model's context, the oldest messages are dropped. The last
    conversation with each model is saved in the data dir, for --continue. JSON: {"message",
    "answer", "cut_off"}. A reply that was cut off or stopped can be corrected, but not kept.

    In a terminal, the lines `/keep` and `/correct TEXT` do what those flags do, and the
    conversation goes on. Review and contribute the examples in the chat page of `p2pnet api`.
    JSON of a saved example: {"example", "folder"}.
    """
    only_saves = keep or correction is not None
    if keep and correction is not None:
        raise click.UsageError("a reply is either kept or corrected: give --keep or --correct")
    if only_saves and (message is not None or system):
        raise click.UsageError(
            "--keep and --correct are for a reply that you have read: leave out --message and "
            "--system"
        )
    terminal = sys.stdin.isatty() and message is None
    with common.connect() as client:
        network = client.chat_model(name, local=local)
        where = network.who_answers()
        # A community's conversation continues with its next release.
        follows = bool(where and network.info.charter)
        model_id = network.info.charter if follows else network.info.network_id
        kept = common.data_dir.expanduser() / "chats" / f"{model_id}.json"
        if only_saves:
            conversation = _load(kept, name) if kept.exists() else _Conversation()
            _save_example(conversation, correction, kept, common)
            return
        conversation = _load(kept, name) if resume else _Conversation()
        if system:  # replaces an earlier system prompt
            turns = [earlier for earlier in conversation.messages if earlier["role"] != "system"]
            conversation.messages = [{"role": "system", "content": system}, *turns]
        if where:
            click.echo(where, err=True)
        # What a person has been told holds for the message that they type next.
        stays_here = terminal and network.runs_locally()
        if terminal:
            click.echo(f"Chatting with {name}. Ctrl-D ends the conversation.", err=True)
            click.echo("/keep or /correct TEXT saves a reply as a training example.", err=True)
            for previous in conversation.messages[-2:] if resume else ():
                mark = "> " if previous["role"] == "user" else ""
                print_generated(f"{mark}{previous['content']}\n")
        while True:
            try:
                text = message if message is not None else _read_line(terminal)
            except KeyboardInterrupt:  # perhaps meant for a reply that has just ended
                if not terminal:
                    raise
                click.echo("\n(Ctrl-D ends the conversation.)", err=True)
                continue
            if text is None:
                return
            if not text.strip():
                continue
            if terminal and _run_chat_command(text, conversation, kept, common):
                continue
            history = [*conversation.messages, {"role": "user", "content": text}]
            try:
                if follows and message is None:
                    network = _latest_release(client, name, network, local=local)
                was_here, stays_here = stays_here, terminal and network.runs_locally()
                if was_here and not stays_here:
                    click.echo(f"(Not sent. {network.who_answers()} Repeat it to agree.)", err=True)
                    continue
                if stays_here and not was_here:
                    click.echo(f"({network.who_answers()})", err=True)
                asked = network.local() if stays_here else network
                history = _recent(network, history)
                # Vary the seed, so that a repeated question gets a new reply.
                draw = seed + sum(earlier["role"] == "user" for earlier in history) - 1
                sampling = {"tokens": tokens, "temperature": temperature, "seed": draw}
                answer, cut_off = _stream_reply(asked, history, sampling, shown=not common.as_json)
            except (KeyboardInterrupt, TooLongError, ResourceError) as error:
                if not terminal:
                    raise
                click.echo(f"\n{error}" if str(error) else "", err=True)
                continue
            history.append({"role": "assistant", "content": answer})
            conversation = _Conversation(history, cut_off)
            _save(kept, conversation)
            if common.as_json:
                print_json({"message": text, "answer": answer, "cut_off": cut_off})
            if message is not None:
                return


def _run_chat_command(
    line: str, conversation: _Conversation, path: Path, common: CommonOptions
) -> bool:
    """Does `/keep` or `/correct TEXT`. Returns False if the line is a message instead."""
    command, _, text = line.strip().partition(" ")
    if command not in ("/keep", "/correct"):
        return False
    try:
        if command == "/keep" and text:
            raise UsageError("/keep takes no text: to change the reply, use /correct TEXT")
        _save_example(conversation, text if command == "/correct" else None, path, common)
    except (UsageError, ResourceError) as error:
        click.echo(f"(Not saved: {error}.)", err=True)
    return True


def _save_example(
    conversation: _Conversation, correction: str | None, path: Path, common: CommonOptions
) -> None:
    """Saves the last reply as a training example. A correction also replaces it in the chat."""
    from p2pnet.features.language.feedback.saved_examples import SavedExamples, new_example

    history = conversation.messages
    if not history or history[-1]["role"] != "assistant":
        raise UsageError("there is no reply yet: send a message first")
    if conversation.cut_off and correction is None:
        raise UsageError(
            "this reply was cut off, and the model would learn to stop there: correct it, or ask "
            "again with enough --tokens"
        )
    original = history[-1]["content"]
    reply = original if correction is None else correction.strip()
    saved = SavedExamples(common.data_dir)
    name = saved.save(new_example(history[:-1], reply), original)
    history[-1] = {"role": "assistant", "content": reply}
    conversation.cut_off = False
    _save(path, conversation)
    common.print(
        {"example": name, "folder": str(saved.folder)},
        f"Saved in {saved.folder}. Review and contribute it in the chat page of `p2pnet api`.",
    )


def _latest_release(client: Client, name: str, network: Network, *, local: bool) -> Network:
    """The release that a name means by now; `network` if that cannot be found out."""
    try:
        found = client.chat_model(network.info.charter if "@" in name else name, local=local)
    except (NotFoundError, RemoteError):  # this machine may still run the one that it has
        return network
    is_same = found.info.network_id == network.info.network_id
    if is_same and found.info.stands_in_for == network.info.stands_in_for:
        return network
    click.echo(f"({name} has a new release. {found.who_answers()})", err=True)
    return found


def _load(path: Path, name: str) -> _Conversation:
    """The last conversation with a model. Raises UsageError if there is none."""
    try:
        data = read_whole(path, _HISTORY_BYTES_MAX)
        saved = json.loads(data) if data else {"messages": []}
        conversation = _Conversation(saved["messages"], bool(saved.get("cut_off")))
    except (KeyError, TypeError, ValueError):
        raise UsageError(f"{path} is damaged: start over without --continue") from None
    if not conversation.messages:
        raise UsageError(f"there was no conversation with {name} yet: leave out --continue")
    return conversation


def _save(path: Path, conversation: _Conversation) -> None:
    """Saves a conversation; a failure only prints a warning."""
    try:
        for folder in (path.parent.parent, path.parent):
            folder.mkdir(mode=0o700, exist_ok=True)
        write_whole(path, json.dumps(asdict(conversation), ensure_ascii=False).encode())
    except (OSError, ResourceError) as error:
        click.echo(f"(this conversation could not be saved for --continue: {error})", err=True)


@still_working.awaiting_user()
def _read_line(terminal: bool) -> str | None:
    """Reads the next message; None at the end of the input."""
    if terminal and sys.stdout.isatty():
        with suppress(ImportError):
            import readline  # noqa: F401  enables line editing and history
        try:
            return input("> ")
        except EOFError:
            click.echo(err=True)
            return None
    if terminal:
        click.secho("> ", bold=True, nl=False, err=True)
    line = sys.stdin.readline()
    if not line and terminal:
        click.echo(err=True)
    return line.rstrip("\n") if line else None


def _recent(network: Network, history: _History) -> _History:
    """Drops the oldest messages that do not fit the model's context."""
    from p2pnet.features.language.generation.generator import recent

    kept = recent(history, network.tokenizer(), network.graph.context_tokens)
    if len(kept) < len(history):
        click.echo(
            f"(The conversation exceeds the context of {network.name}: dropped the first "
            f"{len(history) - len(kept)} messages.)",
            err=True,
        )
    return kept


def _stream_reply(
    network: Network, history: _History, sampling: Mapping[str, Any], *, shown: bool
) -> tuple[str, bool]:
    """Prints a reply as it arrives. Returns it, and whether a limit or Ctrl-C has cut it off."""
    from p2pnet.features.language.generation.generator import LENGTH, STOP

    pieces: list[str] = []
    finish_reasons: list[str] = []
    try:
        for piece in network.chat(history, **sampling, on_finish=finish_reasons.append):
            pieces.append(piece)
            if shown:
                print_generated(piece)
    except KeyboardInterrupt:
        if not pieces:
            raise
    if shown:
        click.echo()
        if LENGTH in finish_reasons:
            click.echo("(The reply was cut off by --tokens or the model's context.)", err=True)
    return "".join(pieces), STOP not in finish_reasons
