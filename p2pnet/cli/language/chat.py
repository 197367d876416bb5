"""`p2pnet chat`: a conversation with a language model in the terminal."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pnet.cli import still_working
from p2pnet.cli.input_options import local_option, release_option
from p2pnet.cli.language.saved_conversation import (
    Conversation,
    History,
    load_conversation,
    save_conversation,
)
from p2pnet.cli.options import (
    CommonOptions,
    FiniteFloat,
    Integer,
    SectionedCommand,
    client_options,
)
from p2pnet.cli.output import print_generated, print_json
from p2pnet.errors import NotFoundError, RemoteError, ResourceError, TooLongError, UsageError
from p2pnet.platforms.terminal import is_terminal

if TYPE_CHECKING:
    from p2pnet.api.blocking import Client, Network

_CHAT_SECTIONS = {
    "The conversation": "--system --message --continue",
    "The model and its replies": "--step --local --tokens --temperature --seed",
    "Training examples": "--keep --correct",
}


@click.command(
    cls=SectionedCommand,
    sections=_CHAT_SECTIONS,
    example='chat smol --message "Why is the sky blue?"',
)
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
    local: bool | None,
    common: CommonOptions,
) -> None:
    """Chat with a language model in the terminal.

    Each line is a message. Ctrl-C stops a reply or clears the line, and Ctrl-D ends the
    conversation. When it exceeds the model's context, the oldest messages are dropped. The last
    conversation with each model is saved in the data dir, for --continue. A reply that was cut off
    or stopped can be corrected, but not kept.

    In a terminal, the lines `/keep` and `/correct TEXT` do what those flags do, and the
    conversation goes on. Review and contribute the examples in the chat page of `p2pnet api`.

    JSON: {"message", "answer", "cut_off"}; for a saved example {"example", "folder"}.
    """
    from p2pnet.records.manifest import community_of

    only_saves = keep or correction is not None
    if keep and correction is not None:
        raise click.UsageError("a reply is either kept or corrected: give --keep or --correct")
    if only_saves and (message is not None or system):
        raise click.UsageError(
            "--keep and --correct are for a reply that you have read: leave out --message and "
            "--system"
        )
    terminal = is_terminal(sys.stdin) and message is None
    with common.connect() as client:
        network = client.chat_model(name, local=local)
        # A community's conversation continues with its next release.
        follows = bool(network.info.charter and community_of(network.info.manifest))
        model_id = network.info.charter if follows else network.info.network_id
        kept = common.data_dir.expanduser() / "chats" / f"{model_id}.json"
        if only_saves:
            conversation = load_conversation(kept, name) if kept.exists() else Conversation()
            _save_example(conversation, correction, kept, common)
            return
        conversation = load_conversation(kept, name) if resume else Conversation()
        if system:  # replaces an earlier system prompt
            turns = [earlier for earlier in conversation.messages if earlier["role"] != "system"]
            conversation.messages = [{"role": "system", "content": system}, *turns]
        if told := network.who_answers():
            click.echo(told, err=True)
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
                    network = _latest_release(client, name, network, local=bool(local))
                if message is None and (where := network.who_answers()) != told:
                    click.echo(f"({where})", err=True)
                    told = where
                history = _recent(network, history)
                # Vary the seed, so that a repeated question gets a new reply.
                draw = seed + sum(earlier["role"] == "user" for earlier in history) - 1
                sampling = {"tokens": tokens, "temperature": temperature, "seed": draw}
                answer, cut_off = _stream_reply(
                    network, history, sampling, shown=not common.as_json
                )
            except (KeyboardInterrupt, TooLongError, ResourceError) as error:
                if not terminal:
                    raise
                click.echo(f"\n{error}" if str(error) else "", err=True)
                continue
            history.append({"role": "assistant", "content": answer})
            conversation = Conversation(history, cut_off)
            save_conversation(kept, conversation)
            if common.as_json:
                print_json({"message": text, "answer": answer, "cut_off": cut_off})
            if message is not None:
                return


def _run_chat_command(
    line: str, conversation: Conversation, path: Path, common: CommonOptions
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
    conversation: Conversation, correction: str | None, path: Path, common: CommonOptions
) -> None:
    """Saves the last reply as a training example. A correction also replaces it in the chat."""
    from p2pnet.language.feedback.saved_examples import SavedExamples, new_example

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
    save_conversation(path, conversation)
    common.print(
        {"example": name, "folder": str(saved.folder)},
        f"Saved in {saved.folder}. Review and contribute it in the chat page of `p2pnet api`.",
    )


def _latest_release(client: Client, name: str, network: Network, *, local: bool) -> Network:
    """The release that a name means by now; `network` if that cannot be found out."""
    try:
        # Without `local`, which would overwrite a choice that the user has made since.
        found = client.chat_model(network.info.charter if "@" in name else name)
    except (NotFoundError, RemoteError):  # this machine may still run the one that it has
        return network
    is_same = found.info.network_id == network.info.network_id
    if is_same and found.info.stands_in_for == network.info.stands_in_for:
        return network
    click.echo(f"({name} has a new release.)", err=True)
    return found.local() if local else found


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


def _recent(network: Network, history: History) -> History:
    """Drops the oldest messages that do not fit the model's context."""
    from p2pnet.language.generation.generator import recent

    kept = recent(history, network.tokenizer(), network.graph.context_tokens)
    if len(kept) < len(history):
        click.echo(
            f"(The conversation exceeds the context of {network.name}: dropped the first "
            f"{len(history) - len(kept)} messages.)",
            err=True,
        )
    return kept


def _stream_reply(
    network: Network, history: History, sampling: Mapping[str, Any], *, shown: bool
) -> tuple[str, bool]:
    """Prints a reply as it arrives. Returns it, and whether a limit or Ctrl-C has cut it off."""
    from p2pnet.language.generation.generator import LENGTH, STOP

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
