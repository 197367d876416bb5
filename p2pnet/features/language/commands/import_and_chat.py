"""`p2pnet import` and `p2pnet chat`: published language models."""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, cast

import click

from p2pnet.base.datadir import read_whole, write_whole
from p2pnet.base.text import decode_text
from p2pnet.cli.options import (
    AnyPath,
    CommonOptions,
    FiniteFloat,
    Integer,
    client_options,
    release_option,
)
from p2pnet.cli.output import ProgressBar, print_json
from p2pnet.errors import ResourceError, TooLongError, UsageError

if TYPE_CHECKING:
    from p2pnet.client import Network
    from p2pnet.features.language.text.tokenizer import Tokenizer

_Talk = list[Mapping[str, str]]
_TALK_BYTES_MAX = 64 << 20


@click.command("import")
@click.argument("path", type=AnyPath(path_type=Path))
@click.option("--name", required=True, help="The network's name.")
@click.option(
    "--context", type=Integer(1), default=None, metavar="TOKENS", show_default="the model's own",
    help="The longest text, for which hosts keep memory.",
)  # fmt: skip
@click.option(
    "--weights", type=click.Choice(["float32", "bfloat16", "int8", "int4"]), default=None,
    show_default="as the files have them",
    help="Fewer bits need less memory and time, and are less exact.",
)  # fmt: skip
@click.option(
    "--train", multiple=True, metavar="NODES",
    help="Let `p2pnet train` change these, such as layers.29 or norm; repeatable. All others are "
    "frozen.",
)  # fmt: skip
@click.option(
    "--lr", type=FiniteFloat(0), default=1e-4, show_default=True, metavar="RATE",
    help="The learning rate for --train.",
)  # fmt: skip
@click.option(
    "--chat-template", type=AnyPath(exists=True, dir_okay=False, path_type=Path), metavar="FILE",
    help="How conversations are written, in jinja, instead of the model's own way.",
)  # fmt: skip
@click.option(
    "--guesser", default="", metavar="NETWORK",
    help="A small model of the same family, which guesses the next words, so that slow lines are "
    "passed less often. The answers stay the same.",
)  # fmt: skip
@click.option(
    "--adapts", default="", metavar="NETWORK",
    help="PATH is an adapter (LoRA) of this network, as `p2pnet export` or peft wrote it.",
)  # fmt: skip
@click.option(
    "--progress", is_flag=True,
    help='With --json, first print lines such as {"event": "stored", "bytes": 1, "total": 4, '
    '"share": 0.25, "seconds_left": 3.0}; of a download with "downloaded".',
)  # fmt: skip
@click.option("--orchestrator", default="", metavar="PEER", help="The first orchestrator.")
@client_options
def import_model(
    path: Path,
    name: str,
    context: int | None,
    weights: str | None,
    train: tuple[str, ...],
    lr: float,
    chat_template: Path | None,
    guesser: str,
    adapts: str,
    progress: bool,
    orchestrator: str,
    common: CommonOptions,
) -> None:
    """Make a network of a published language model, which `chat` and `api` can use.

    PATH is the directory of a checkpoint (config.json, safetensors, tokenizer.json), a GGUF
    file, or the name of a model on the Hugging Face hub: owner/name or owner/name/FILE.gguf, with
    @REVISION if you like. Families: Llama, Mistral, Phi, Gemma 3 and 4, Qwen 2 to 3.5, SmolLM,
    GPT-2, gpt-oss, and BERT for embeddings. If an import breaks off, the same command resumes it.

    JSON: {"network_id", "name", "vnodes", "parameters", "context", "orchestrator"}.
    """
    from p2pnet.features.language.checkpoints import hub

    told = progress and common.as_json
    template = "" if chat_template is None else decode_text(chat_template.read_bytes())
    if chat_template is not None and not template.strip():
        raise UsageError(f"{chat_template} is empty: it needs a template in jinja")
    if hub.is_name(path):  # before anybody waits for us
        path = hub.download(path.as_posix(), _lines("downloaded") if told else None)
    with (
        common.connect() as client,
        ProgressBar(not common.as_json, "Sending weights (MiB)") as bar,
    ):

        def show(done: int, total: int) -> None:
            bar.update(completed=done >> 20, total=max(1, total >> 20))

        if adapts:
            network = client.network(adapts).adapter(path=path, name=name, lr=lr)
        else:
            network = client.import_model(
                path,
                name=name,
                context=context or 0,
                weights=weights or "",
                train=train,
                optimizer={"type": "AdamW", "lr": lr},
                orchestrator=orchestrator,
                chat_template=template,
                draft_model=guesser,
                stored=_lines("stored") if told else show,
            )
        graph = network.graph
        tokenizer = cast("Tokenizer", network.tokenizer())
    info = network.info
    size = sum(math.prod(it) for node in graph.nodes for it in node.param_shapes.values())
    if common.as_json:
        print_json(
            {
                "network_id": info.network_id,
                "name": info.name,
                "vnodes": list(info.vnodes),
                "parameters": size,
                "context": graph.context_tokens,
                "orchestrator": info.orchestrator,
            }
        )
    else:
        use = f"chat {name}" if tokenizer.converses else f"generate {name} --prompt TEXT"
        use = use if tokenizer.writes else "api"
        use = f"train {name} --data text:FILE" if train else use
        click.echo(
            f"{name} ({info.network_id}) is placed: {size / 1e6:,.0f} million parameters in "
            f"{len(info.vnodes)} VNodes. Try `p2pnet {use}`."
        )


def _lines(event: str) -> Callable[[int, int], None]:
    """Prints how much of something is done, a line for each hundredth."""
    began, shown = time.monotonic(), -1

    def say(done: int, total: int) -> None:
        nonlocal shown
        share = done / max(total, 1)
        if int(100 * share) > shown:
            shown = int(100 * share)
            left_s = (time.monotonic() - began) * (1 / share - 1) if share else None
            numbers = {"bytes": done, "total": total, "share": share, "seconds_left": left_s}
            print_json({"event": event, **numbers})

    return say


@click.command()
@click.argument("name")
@click.option("--system", default="", metavar="TEXT", help="What the model is told first.")
@click.option("--message", default=None, metavar="TEXT", help="Say only this, and end.")
@click.option(
    "--continue", "goes_on", is_flag=True, help="Go on with the last conversation with this model."
)
@click.option(
    "--tokens", type=Integer(1, 1_000_000), default=1000, show_default=True, metavar="N",
    help="The longest answer.",
)  # fmt: skip
@click.option(
    "--temperature", type=FiniteFloat(0, 100), default=None, metavar="T",
    show_default="as the model's makers advise, or 0.7",
    help="0 always picks the likeliest word; higher is more random.",
)  # fmt: skip
@click.option(
    "--seed", type=Integer(0), default=0, show_default=True, help="Another gives other answers."
)
@release_option
@client_options
def chat(
    name: str,
    system: str,
    message: str | None,
    goes_on: bool,
    tokens: int,
    temperature: float | None,
    seed: int,
    common: CommonOptions,
) -> None:
    """Talk to a language model.

    Each line is a message; Ctrl-C ends an answer or clears the line, and Ctrl-D ends the
    conversation. When it becomes too long for the model, the oldest messages are forgotten. The
    last conversation with each model stays in the data dir, for --continue. JSON: {"message",
    "answer"}.
    """
    terminal = sys.stdin.isatty() and message is None
    with common.connect() as client:
        network = client.network(name)
        kept = common.data_dir.expanduser() / "chats" / f"{network.info.network_id}.json"
        talk = _load(kept, name) if goes_on else []
        if system:  # instead of what it was told before
            talk = [it for it in talk if it["role"] != "system"]
            talk.insert(0, {"role": "system", "content": system})
        if terminal:
            click.echo(f"You talk to {name}. Ctrl-D ends the conversation.", err=True)
            for said_before in talk[-2:] if goes_on else ():
                mark = "> " if said_before["role"] == "user" else ""
                click.echo(f"{mark}{said_before['content']}")
        while True:
            try:
                said = message if message is not None else _line(terminal)
            except KeyboardInterrupt:  # perhaps meant for an answer that has just ended
                if not terminal:
                    raise
                click.echo("\n(Ctrl-D ends the conversation.)", err=True)
                continue
            if said is None:
                return
            if not said.strip():
                continue
            talk.append({"role": "user", "content": said})
            try:
                talk = _recent(network, talk)
                # Whoever asks the same again wants to hear something else.
                draw = seed + sum(it["role"] == "user" for it in talk) - 1
                answer = _answer(network, talk, tokens, temperature, draw, shown=not common.as_json)
            except (KeyboardInterrupt, TooLongError) as error:
                if not terminal:
                    raise
                click.echo(f"\n{error}" if str(error) else "", err=True)
                talk.pop()  # as if it had not been said
                continue
            talk.append({"role": "assistant", "content": answer})
            _save(kept, talk)
            if common.as_json:
                print_json({"message": said, "answer": answer})
            if message is not None:
                return


def _load(path: Path, name: str) -> _Talk:
    """The last conversation with a model. Raises UsageError if there is none."""
    try:
        data = read_whole(path, _TALK_BYTES_MAX)
        talk: _Talk = json.loads(data)["messages"] if data else []
    except (KeyError, TypeError, ValueError):
        raise UsageError(f"{path} is damaged: begin anew without --continue") from None
    if not talk:
        raise UsageError(f"there was no conversation with {name} yet: leave out --continue")
    return talk


def _save(path: Path, talk: _Talk) -> None:
    """Keeps a conversation; one that cannot be kept goes on."""
    try:
        for folder in (path.parent.parent, path.parent):
            folder.mkdir(mode=0o700, exist_ok=True)
        write_whole(path, json.dumps({"messages": talk}, ensure_ascii=False).encode())
    except (OSError, ResourceError) as error:
        click.echo(f"(--continue will not know this conversation: {error})", err=True)


def _line(terminal: bool) -> str | None:
    """The next message; None at the end."""
    if terminal and sys.stdout.isatty():
        with suppress(ImportError):
            import readline  # noqa: F401  so that arrows move in the line, and bring back earlier ones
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


def _recent(network: Network, talk: _Talk) -> _Talk:
    """The conversation as far as the model can still read it."""
    from p2pnet.features.language.generation.generator import recent

    kept = recent(talk, cast("Tokenizer", network.tokenizer()), network.graph.context_tokens)
    if len(kept) < len(talk):
        click.echo(
            f"({network.name} cannot read such a long conversation: it has forgotten the first "
            f"{len(talk) - len(kept)} messages.)",
            err=True,
        )
    return kept


def _answer(
    network: Network,
    talk: _Talk,
    tokens: int,
    temperature: float | None,
    seed: int,
    *,
    shown: bool,
) -> str:
    pieces: list[str] = []
    try:
        for piece in network.chat(talk, tokens=tokens, temperature=temperature, seed=seed):
            pieces.append(piece)
            if shown:
                click.echo(piece, nl=False)
    except KeyboardInterrupt:
        if not pieces:
            raise
    if shown:
        click.echo()
    return "".join(pieces)
