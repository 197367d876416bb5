"""`p2pnet data`: datasets stored on peers."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import click

from p2pnet.base.clock import date_text
from p2pnet.base.text import counted, printable
from p2pnet.base.units import format_size
from p2pnet.cli.fingerprints import is_interactive
from p2pnet.cli.input_options import apply_table_options, table_options
from p2pnet.cli.node.leave import confirm
from p2pnet.cli.options import CommandGroup, CommonOptions, Integer, client_options
from p2pnet.cli.output import Styled
from p2pnet.errors import UsageError
from p2pnet.platforms.paths import is_checkpoint

if TYPE_CHECKING:
    from p2pnet.api.blocking import Client

_DAY = "%Y-%m-%d"
_STATES = {
    "new": "new, not in the mix",
    "proposed": "was proposed, not in the mix",
    "excerpt_in_mix": "an excerpt of it is in the mix",
    "removed": "removed from the mix",
    None: "not in the mix",
}


@click.group(cls=CommandGroup, example="data register club.csv --name club")
def data() -> None:
    """Register, list and preview training data.

    Each dataset is stored on three peers, and on the feeder of any job that uses it. If a holder
    leaves, another peer replaces it. In a community, all trusted nodes store it instead.
    JSON of a dataset:

    \b
    name, dataset_id, samples, size_bytes, parts, source, owner, keepers
    x, y: {"dtype", "shape"} of a sample
    license: null if it is unknown
    digest: equal for equal samples
    tokens, trained_tokens, tokenizer: only if it is tokenized
    records: their number, only if it holds conversations or texts for any model
    excerpt_of: only if it is a part of a contribution, the id of that
    documents: their number, only for a text, whose `samples` are bytes
    author: its owner's key; of an excerpt, that of the contribution's owner
    author_name, author_node: that user's machine, as in `members`; null if unknown
    internal: whether only `data list --all` shows it
    community, by_governor, in_mix, weight, expires_at_ms, state: only in a community
    state: new (it awaits a governor), proposed (but not decided), in_mix, excerpt_in_mix,
        removed (or replaced), or null for a governor's other data
    """


@data.command(example="data register club.csv --name club")
@click.argument("name", metavar="[NAME]", default="")
@click.argument("ref", metavar="REF", required=False)
@click.option(
    "--name", "named", metavar="NAME",
    help="The dataset's name, if it is not given as the first argument.",
)  # fmt: skip
@click.option(
    "--model", metavar="NETWORK", default="",
    help="Store the data as this language model's tokens. All models with the same vocabulary can "
    "then train on it.",
)  # fmt: skip
@click.option(
    "--max-length",
    type=Integer(1),
    help="With --model: the most tokens in a sample. Default: the network's.",
)
@click.option(
    "--license", metavar="ID", default="",
    help="The data's licence, such as cc-by-4.0, for the cards of models that are trained on it.",
)  # fmt: skip
@click.option(
    "--allow-strangers", is_flag=True,
    help="In a public swarm: agree that strangers' machines store the data, and train on it.",
)  # fmt: skip
@table_options
@client_options
def register(
    name: str,
    ref: str | None,
    named: str | None,
    model: str,
    max_length: int | None,
    license: str,
    allow_strangers: bool,
    common: CommonOptions,
) -> None:
    """Store the data REF (as for `train --data`) on peers, under a name.

    The limit is 16 GiB, or 8 billion tokens. Your machine reads the files and URLs, and sends their
    contents to peers. In a community, a member's limit is lower, and a governor decides whether the
    model is trained on the data. Columns that are not read stay on your machine.

    In a private swarm all members can read the data, and in a public one only you and the machines
    that store it or train on it. In a community, the governors and trusted nodes can, and other
    members once it is in the training mix.

    JSON: the dataset.
    """
    from p2pnet.records.readers import readers_of_new_dataset
    from p2pnet.training.data.training_data import MEM_SCHEME, TrainingData

    if not name or (ref is None) == (named is None):
        raise click.UsageError("give the data and one name for it: NAME REF, or REF --name NAME")
    if ref is None:
        name, ref = named or "", name
    chosen = apply_table_options(click.get_current_context(), None, ref)
    found = TrainingData(chosen, max_length=max_length)  # reports an invalid file before connecting
    with common.connect(allow_strangers=allow_strangers) as client:
        row = client.register_data(name, found, model, license=license)
        readers = readers_of_new_dataset(client.run(client.session.policy()))
    # A file or folder of that name would take precedence.
    stored = f"{MEM_SCHEME}{row['dataset_id']}" if os.path.exists(name) else shlex.quote(name)
    text = f"{_stored_on(row, 'peer')} Train with them: `p2pnet train NETWORK --data {stored}`."
    if "community" in row:
        common.print(row, _contribution_lines(row, readers))
    else:
        common.print(row, f"{text} {readers}")


def _contribution_lines(row: dict[str, Any], readers: str) -> Iterator[str]:
    yield f"{_stored_on(row, 'trusted node')} {readers}"
    command = f"`p2pnet propose --add-data {row['dataset_id']}`"
    if row["by_governor"]:
        yield f"{command} adds them to the training mix."
    else:
        yield (
            f"To train the model on them, a governor must run {command}. Otherwise they are "
            f"deleted on {date_text(row['expires_at_ms'], _DAY)}."
        )


@data.command("list", example="data list")
@click.option(
    "--all", "internal", is_flag=True,
    help="Include p2pnet's own datasets, such as tokenizers, adapters and jobs' samples.",
)  # fmt: skip
@client_options
def list_(internal: bool, common: CommonOptions) -> None:
    """List the datasets that people have registered, with their authors."""
    from p2pnet.client.rejections import rejections

    with common.connect() as client:
        rows = client.datasets(internal=internal)
        if client.run(client.session.community()):
            for row in client.run(rejections(client.session, client.owner())):
                click.echo(row["text"], err=True)
    none = "Nobody has registered a dataset: `p2pnet data register` does that."
    common.print(rows, map(_line, rows), none)


@data.command(example="data show club")
@click.argument("name", callback=apply_table_options)
@table_options
@client_options
def show(name: str, common: CommonOptions) -> None:
    """Show a stored dataset and its holders, or local data named as for `train --data`."""
    from p2pnet.training.data.training_data import TrainingData

    found = TrainingData(name)
    if (row := found.about()) is None:
        with common.connect() as client:
            client.run(found.locate(client.session))
            row = found.about() or client.dataset(name)
    lines = [_line(row), f"digest {row['digest']}"]
    if "records" in row or "documents" in row:
        lines.append("conversations or texts, for any language model: see `p2pnet data preview`")
    else:
        lines += [f"{column}: {row[column]['dtype']}{row[column]['shape']}" for column in "xy"]
    if "tokens" in row:
        lines.append(f"{row['trained_tokens']:,} trained tokens, tokenizer {row['tokenizer']}")
    lines += [f"licence {row['license'] or 'unknown'}"] if row["dataset_id"] else []
    lines += [f"from {printable(row['source'])}"] if row["source"] else []
    common.print(row, lines + [f"on {peer_id}" for peer_id in row["keepers"]])


@data.command(example='data read "club[:20]"')
@click.argument("ref", metavar="NAME[START:STOP]")
@client_options
def read(ref: str, common: CommonOptions) -> None:
    """Print samples of a stored dataset: by default the first 10.

    The range counts conversations, a text's lines or a table's rows, from 0; 'NAME[:]' is all of
    them. Control characters are escaped. `p2pnet data register --help` says who may read what.

    \b
    JSON: dataset_id, unit (record, line or sample), total
    pending: whether it is a member's, and not in the community's training mix
    shown: [{"number", "fields": [{"name", "text"}]}]
    """
    with common.connect() as client:
        found = client.read_data(ref)
    common.print(found, _sample_lines(found))


def _sample_lines(found: dict[str, Any]) -> Iterator[str]:
    for sample in found["shown"]:
        number = f"{sample['number']:>5}"
        for field in sample["fields"]:
            label = f"{_escaped(field['name'])}:"
            for line in field["text"].split("\n"):  # the bar tells a text's lines from labels
                yield f"{number} {label} | {_escaped(line)}"
                number, label = " " * len(number), " " * len(label)
    end, total = found["shown"][-1]["number"] + 1, found["total"]
    more = f"'{found['dataset_id']}[{end}:{min(total, end + 100)}]'"
    count = f"{len(found['shown']):,} of {counted(total, found['unit'])}"
    yield f"{count}; next: p2pnet data read {more}" if end < total else count
    if found["pending"]:  # by id, since its contributor can give the name to other data
        yield f"To train on exactly this data: p2pnet propose --add-data {found['dataset_id']}"


@data.command(example="data preview smol chats.jsonl")
@click.argument("model")
@click.argument("ref", nargs=-1, callback=apply_table_options)
@click.option(
    "--samples", type=Integer(0), show_default="3", metavar="N",
    help="Show the first N samples.",
)  # fmt: skip
@click.option(
    "--line", "lines", type=Integer(1), multiple=True, metavar="N",
    help="Show the samples of the record in this line. Repeatable.",
)  # fmt: skip
@click.option(
    "--max-length", type=Integer(1), metavar="TOKENS",
    help="The most tokens in a sample. Default: the network's.",
)  # fmt: skip
@click.option(
    "--objective", type=click.Choice(["dpo", "grpo"]),
    help="Read the rows as `train --objective` does. Default: grpo with --reward, dpo for rows "
    "that are only preference pairs, and otherwise next-token prediction.",
)  # fmt: skip
@click.option("--reward", multiple=True, help="Show prompts, and how this reward parses answers.")
@click.option(
    "--replaced", is_flag=True,
    help="Instead of samples, list the replies that newer ones replace in a job on all REFs. "
    "Without a REF: on the community's training mix.",
)  # fmt: skip
@table_options
@client_options
def preview(
    model: str,
    ref: tuple[str, ...],
    samples: int | None,
    lines: tuple[int, ...],
    max_length: int | None,
    objective: str | None,
    reward: tuple[str, ...],
    replaced: bool,
    common: CommonOptions,
) -> None:
    """Show what a language model reads of the data REF, and which tokens it learns.

    MODEL is a network, or a checkpoint as for `import`, which needs no node. REF is as for
    `train --data`.

    \b
    JSON: samples, tokens, trained_tokens, max_length, records, skipped, shortened
    lengths: {"min", "median", "p95", "max"}, in tokens that the model reads
    windows: whether samples are cut into windows, as for a network without max_length
    objective: dpo (the last segment is the rejected reply), grpo or null
    remarks: [{"kind", "reason", "count", "lines": {FILE: [...]}}]; messages: as text
    unused_keys: the keys of records that are not read
    shown: [{"file", "line", "tokens", "mask", "segments": [{"trained", "text"}]}];
        with --reward also "answer", and "parsed": what each term compares replies with
    JSON with --replaced: [{"question", "old", "new"}]
    old, new: {"dataset", "file", "line", "date_ms", "reply"}
    """
    import asyncio

    from p2pnet.training.data.preview import preview as preview_samples

    if replaced:
        if lines or samples is not None or objective or reward:
            raise click.UsageError(
                "--replaced shows no samples: leave out --samples, --line, --objective and --reward"
            )
        rows = _replaced_replies(common, model, ref, max_length)
        common.print(rows, _replaced_lines(rows), "No reply is replaced by a newer one.")
        return
    if len(ref) != 1:
        raise click.UsageError("give one REF, or add --replaced")
    if lines and samples is not None:
        raise click.UsageError("--line and --samples both choose what is shown: give one of them")
    count = 3 if samples is None else samples
    with _client_if_needed(common, model, ref) as client:
        if client is None:
            work = preview_samples(None, model, ref[0], max_length, count, lines, reward, objective)
            found = asyncio.run(work)
        else:
            found = client.preview_data(
                model,
                ref[0],
                max_length=max_length,
                samples=count,
                lines=lines,
                reward=reward,
                objective=objective,
            )
    common.print(found, _preview_lines(found, has_reward=bool(reward)))


@contextmanager
def _client_if_needed(
    common: CommonOptions, model: str, refs: Sequence[str]
) -> Iterator[Client | None]:
    """A checkpoint and data that peers do not store need no node."""
    from p2pnet.data import hub
    from p2pnet.data.corpora import is_text
    from p2pnet.data.datasets import is_local
    from p2pnet.data.mixtures import split_weight
    from p2pnet.data.references import rows_of, share_of

    places = [share_of(split_weight(ref)[0])[0] for ref in refs]
    names = [rows_of(place)[0] for place in places if not (is_text(place) or is_local(place))]
    needs_node, client = not (refs and is_checkpoint(model)), None
    with ExitStack() as stack:
        if needs_node or names:
            try:
                client = stack.enter_context(common.connect())
            except UsageError:  # without a node, owner/name can only be the hub's
                if needs_node or not all(map(hub.is_name, names)):
                    raise
        yield client


def _replaced_replies(
    common: CommonOptions, model: str, refs: Sequence[str], max_length: int | None
) -> list[dict[str, Any]]:
    import asyncio

    from p2pnet.training.data.community_data import mix_references
    from p2pnet.training.data.preview import replaced_replies

    with _client_if_needed(common, model, refs) as client:
        if client is None:
            return asyncio.run(replaced_replies(None, model, refs, max_length))
        opened = model if is_checkpoint(model) else client.network(model).graph
        refs = refs or client.run(mix_references(client.session, "reading"))
        return client.wait(replaced_replies(client.session, opened, refs, max_length))


def _replaced_lines(rows: list[dict[str, Any]]) -> Iterator[str]:
    for row in rows:
        yield Styled(_escaped(row["question"]), bold=True)
        for side, color in (("old", "red"), ("new", "green")):
            reply = row[side]
            origin = f"{reply['dataset']}:{reply['line']}, {date_text(reply['date_ms'], _DAY)}"
            yield Styled(_escaped(f"  {side} | {reply['reply']}  ({origin})"), fg=color)


def _preview_lines(found: dict[str, Any], *, has_reward: bool) -> Iterator[str]:
    for sample in found["shown"]:
        origin = f"{printable(sample['file'])}:{sample['line']}: " if sample["file"] else ""
        tokens = counted(len(sample["tokens"]) - (not has_reward), "token")
        learned = "" if has_reward else f", {sum(sample['mask']):,} learned"
        yield Styled(f"{origin}{tokens}{learned}", bold=True)
        for segment in sample["segments"]:
            label, color = ("learns", "green") if segment["trained"] else ("reads ", None)
            if found["objective"] == "dpo" and segment is sample["segments"][-1]:
                label, color = "avoids", "red"
            for line in filter(None, re.split(r"(?<=\n)", segment["text"])):
                yield Styled(f"  {label} | {_escaped(line)}", fg=color)
        for parsed in sample.get("parsed", ()):
            origin = "" if parsed == sample["answer"] else f"  (from {sample['answer']})"
            yield Styled(f"  answer | {_escaped(parsed + origin)}", fg="green")
        yield ""
    kind = "window" if found["windows"] else "sample"
    records = "" if found["records"] is None else f"{counted(found['records'], 'record')}, "
    tokens = f", {counted(found['tokens'], 'token')}, {found['trained_tokens']:,} learned"
    yield f"{records}{counted(found['samples'], kind)}{'' if has_reward else tokens}"
    lengths = ", ".join(f"{name} {tokens:,}" for name, tokens in found["lengths"].items())
    yield f"tokens per {kind}: {lengths}; the limit is {found['max_length']:,}"
    yield from map(printable, found["messages"])


def _escaped(text: str) -> str:
    """Writes control characters and invisible ones as Python does."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


@data.command(example="data drop club")
@click.argument("name")
@client_options
def drop(name: str, common: CommonOptions) -> None:
    """Delete a dataset that you registered from its holders.

    The tokenized or mixed copies that jobs have made are deleted too; outside a community, only
    those of your own jobs. In a community, governors can also delete a member's dataset that is
    not in the training mix. For your own accepted data, this is `p2pnet data withdraw NAME`.

    \b
    JSON: name
    copies: [{"dataset_id", "name", "dropped"}], the datasets that were made from it
    releases, networks: the community's releases and other networks that learned from it, and
        still exist; null if that is unknown
    current_release: the current one if it is among them, or null
    """
    from p2pnet.community.dataset_withdrawal import report_lines

    with common.connect() as client:
        row = client.drop_data(name)
    common.print(row, report_lines(row))


@data.command(example="data withdraw club --examples 2")
@click.argument("name", metavar="[NAME]", required=False)
@click.option(
    "--examples", metavar="N,N",
    help="Only these examples of NAME, by the numbers that `p2pnet data read` shows.",
)  # fmt: skip
@click.option(
    "--from", "author", metavar="PERSON",
    help="As a governor: the data of this member, by the name or id in `p2pnet data list`.",
)  # fmt: skip
@click.option("--yes", is_flag=True, help="Do not ask on a terminal before withdrawing everything.")
@client_options
def withdraw(
    name: str | None, examples: str | None, author: str | None, yes: bool, common: CommonOptions
) -> None:
    """Take back your data from a community: some examples, the dataset NAME, or everything.

    It needs no vote, and cannot be undone. The data leaves the training mix at once, and jobs on it
    are stopped. Every node deletes it, with its earlier versions and all that was made from it.
    An example also goes from your other datasets and your saved examples, and with it those that
    have it as an earlier turn. Your own chats and files stay. The command is safe to repeat.

    \b
    JSON: datasets: [{"dataset_id", "name", "examples", "remainder", "original"}]; examples is null
        for all, remainder is the id under which the others stay, and original that of the
        contribution of which it is an excerpt, or else its own
    jobs: the networks whose jobs are stopped
    saved_examples: {"deleted", "shortened"}: how many of yours had it, or had it as an earlier turn
    and the other keys of `p2pnet data drop`
    """
    from p2pnet.community.dataset_withdrawal import report_lines

    if "" in (name, author):  # an unset variable in a script must not mean everything
        raise click.UsageError("a name is empty: give one, or leave it out")
    if examples is not None and not (name and re.fullmatch(r"\d{1,15}(, ?\d{1,15})*", examples)):
        raise click.UsageError("give a dataset and its examples' numbers: NAME --examples 2,5")
    if not (name or yes or common.as_json) and is_interactive():
        whose = f"the data of {printable(author)}" if author else "your data"
        confirm(f"Withdraw all {whose} from the community, for good?", "nothing is withdrawn")
    numbers = None if examples is None else set(map(int, examples.split(",")))
    with common.connect() as client:
        row = client.withdraw_data(name or "", examples=numbers, author=author or "")
    common.print(row, report_lines(row))


def _count(row: dict[str, Any]) -> str:
    from p2pnet.data.dataset_json import count_of

    count, unit = count_of(row)
    return f"{count} {unit}{'' if count == 1 else 's'}"


def _stored_on(row: dict[str, Any], holder: str) -> str:
    count, holders = _count(row), counted(len(row["keepers"]), holder)
    verb = "is" if count.startswith("1 ") else "are"
    return f"{count} ({format_size(row['size_bytes'])}) {verb} on {holders}."


def _line(row: dict[str, Any]) -> str:
    from p2pnet.data.dataset_json import author_text

    tokens = f"{counted(row['tokens'], 'token')}, " if "tokens" in row else ""
    what = f"{_count(row)}, {tokens}{format_size(row['size_bytes'])}"
    if not row["dataset_id"]:
        return what
    name = row["name"] or "(a job's samples)"
    line = f"{name}  {row['dataset_id']}  {what}, on {counted(len(row['keepers']), 'peer')}"
    line += f", from {author_text(row)}"
    if "community" not in row:
        return line
    use = f"in the mix with weight {row['weight']:g}" if row["in_mix"] else _STATES[row["state"]]
    until = f", expires {date_text(row['expires_at_ms'], _DAY)}" if row["expires_at_ms"] else ""
    return f"{line}, {use}{until}"
