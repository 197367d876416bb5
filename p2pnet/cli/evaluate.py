"""`p2pnet evaluate`: a network's metrics on held-out data, or its replies beside another's."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click

from p2pnet.base.text import counted, printable
from p2pnet.cli.input_options import apply_table_options, release_option, table_options
from p2pnet.cli.options import Command, CommonOptions, Integer, client_options
from p2pnet.cli.progress_bar import ProgressBar
from p2pnet.cli.training import max_length_option
from p2pnet.errors import UsageError

WIDE = 12  # the most classes whose confusion matrix fits a terminal
PAIRS_SHOWN = 20
MISTAKE_CHARS_SHOWN = 80


@click.command(cls=Command, example="evaluate tuned --data held-out.jsonl")
@click.argument("name")
@click.option(
    "--data", "refs", multiple=True, metavar="REF", callback=apply_table_options,
    help="The held-out data: a file, a URL, OWNER/NAME on the Hugging Face hub, or a registered "
    "dataset. If it has splits, the default is validation or test.",
)  # fmt: skip
@click.option(
    "--against", default="", metavar="MODEL",
    help="Instead of --data: compare a chat model's replies with those of MODEL, on what both were "
    "taught and on ordinary questions.",
)  # fmt: skip
@max_length_option
@table_options
@click.option("--confusion", is_flag=True, help="Also print the confusion matrix.")
@click.option(
    "--reward", multiple=True,
    help="Score a language model's greedy replies with this reward: number, exact, choice, "
    "choice:A,B, pattern:REGEX, json or json:SCHEMA. Repeat it for a mean of several.",
)  # fmt: skip
@click.option(
    "--reply-length", type=Integer(1), metavar="TOKENS", show_default="256",
    help="With --reward: the most tokens in a reply.",
)  # fmt: skip
@release_option
@client_options
def evaluate(
    name: str,
    refs: tuple[str, ...],
    against: str,
    max_length: int | None,
    confusion: bool,
    reward: tuple[str, ...],
    reply_length: int | None,
    common: CommonOptions,
) -> None:
    """Evaluate a network's last commit on held-out data, or against another model.

    The data goes only where your prompts may go, as chosen by `chat --local` or `--no-local`. On a
    table or on conversations, it also gives the share of whole replies that are right.

    \b
    JSON: {"step", "samples", "loss", "accuracy", "perplexity", "mean_absolute_error",
        "answers", "classes", "confusion", "replies"}; null where it does not apply
    accuracy: for a language model, per token, given the right tokens before it
    step: for a charter, the step of its release
    answers: the number of predictions, one per sample or token
    classes: the class names; empty if labels are numbers
    confusion: with --confusion, a row per true class and a column per predicted class
    replies: {"rows", "right", "share", "low", "high", "wrong", "unknown_labels", "examined",
        "mistakes"}, on each sample's last reply. `low` and `high` are the share's 95%
        confidence interval, and `wrong` has the samples' indexes from 0. `mistakes` lists the
        commonest {"expected", "reply", "count"} in the `examined` wrong replies
    With --reward also "reward" and "reply_length", both means, and "cut_off", a share;
        accuracy is the share of replies with reward 1, and loss is 1 - reward
    terms: with --reward, for each of them the share of replies that it accepts

    \b
    JSON with --against: {"model", "against", "new", "earlier", "ordinary", "drift",
        "shortened", "worse", "learned_little", "changes"}
    new, earlier, ordinary: right replies to NAME's new examples, to MODEL's, and to ordinary
        questions: {"total", "asked", "before", "after", "gained", "lost", "p_value"}
    drift: the KL divergence per token; null for different vocabularies
    shortened: whether it got fewer questions for its size
    worse: the reasons for a warning, of "ordinary", "earlier", "new" and "drift"
    learned_little: whether it has under half of the new examples right, which also warns
    changes: some replies, each {"kind", "question", "before", "after"}
    """
    from p2pnet.training.data.training_data import TrainingData
    from p2pnet.training.quality.comparison_text import comparison_lines

    if against:
        if refs or max_length or confusion or reward or reply_length:
            raise UsageError("--against brings its own questions: leave out --data and its options")
        with common.connect() as client:
            compared = client.network(name).compare(against)
        common.print(compared, comparison_lines(compared))
        return
    if not refs:
        raise click.UsageError("Missing option '--data', or '--against' to compare two models.")
    if reward and confusion:
        raise UsageError("--reward scores texts, which have no classes: leave out --confusion")
    data = TrainingData(refs, max_length=max_length, held_out=True)
    with common.connect() as client:
        network = client.network(name)
        if where := network.who_answers():
            click.echo(where, err=True)
        with ProgressBar("evaluating") as bar:
            found = network.evaluate(
                data, reward=reward, reply_length=reply_length, progress=bar.show
            )
    if confusion and not found["confusion"]:
        raise UsageError(
            f"{name} is not a classifier of up to 1,000 classes: leave out --confusion"
        )
    figures = ("reward" if reward else "loss", "accuracy", "perplexity", "mean_absolute_error")
    titles = {key: key.replace("_", " ") for key in figures}
    if found["perplexity"] is not None:
        titles["accuracy"] = "token accuracy"
    metrics = [f"{titles[key]} {found[key]:.4f}" for key in figures if found[key] is not None]
    if reward:
        metrics += [f"{found['reply_length']:.1f} tokens a reply, {found['cut_off']:.0%} cut off"]
    step = f"after step {found['step']}, " if found["step"] else ""  # an imported model has none
    where = f"{step}on {found['samples']} samples"
    lines = [f"{name} {where}: {', '.join(metrics)}"]
    if replies := found.get("replies"):
        lines += _reply_lines(replies)
    if len(terms := found.get("terms", {})) > 1:
        lines += [f"  {share:4.0%} of the replies pass {term}" for term, share in terms.items()]
    if confusion:
        count = len(found["confusion"])
        names = [*found["classes"], *map(str, range(len(found["classes"]), count))]
        shown = _table if count <= WIDE else _mistakes
        lines += shown(found["confusion"], names)
    common.print(found if confusion else found | {"confusion": None}, lines)


def _reply_lines(replies: Mapping[str, Any]) -> Iterator[str]:
    yield (
        f"Whole replies: {replies['share']:.1%} right, {replies['right']:,} of {replies['rows']:,} "
        f"(95% confidence interval: {replies['low']:.1%} to {replies['high']:.1%})"
    )
    if unknown := replies["unknown_labels"]:
        yield f"In {counted(unknown, 'row')}, the right label is one that it was not trained on."
    if replies["mistakes"]:
        is_sample = replies["examined"] < len(replies["wrong"])
        scope = f" in {replies['examined']} of the wrong replies" if is_sample else ""
        yield f"The commonest mistakes{scope} (expected -> reply):"
    for each in replies["mistakes"]:
        yield f"{each['count']:6}  {_excerpt(each['expected'])} -> {_excerpt(each['reply'])}"


def _excerpt(text: str) -> str:
    more = "..." if len(text) > MISTAKE_CHARS_SHOWN else ""
    return printable(text[:MISTAKE_CHARS_SHOWN]) + more if text else "(nothing)"


def _table(counts: Sequence[Sequence[int]], names: Sequence[str]) -> Iterator[str]:
    width = (
        max(len(str(cell)) for cell in (*names, *(count for row in counts for count in row))) + 2
    )
    yield "Rows: true class; columns: predicted class"
    yield "".join(f"{cell:>{width}}" for cell in ("", *names))
    for row_name, row in zip(names, counts, strict=True):
        yield "".join(f"{cell:>{width}}" for cell in (row_name, *row))


def _mistakes(counts: Sequence[Sequence[int]], names: Sequence[str]) -> Iterator[str]:
    pairs = [
        (count, actual, predicted)
        for actual, row in enumerate(counts)
        for predicted, count in enumerate(row)
        if count and actual != predicted
    ]
    yield f"The most frequent mistakes of {len(pairs)} kinds:"
    for count, actual, predicted in sorted(pairs, key=lambda pair: -pair[0])[:PAIRS_SHOWN]:
        yield f"  {count} times {names[actual]} was classified as {names[predicted]}"
