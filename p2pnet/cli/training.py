"""`p2pnet train`."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Unpack

import click
from click.core import ParameterSource

from p2pnet.base.current_work import WorkStatus, doing
from p2pnet.base.pace import Pace
from p2pnet.base.redaction import public_name
from p2pnet.base.text import printable
from p2pnet.base.units import format_duration
from p2pnet.cli.input_options import apply_table_options, table_options
from p2pnet.cli.options import (
    AnyPath,
    CommonOptions,
    FiniteFloat,
    Integer,
    SectionedCommand,
    client_options,
    traced,
)
from p2pnet.cli.output import print_json
from p2pnet.cli.progress_bar import ProgressBar
from p2pnet.client.callbacks import Callback, epoch_line, format_rate, rollouts_line, score_line
from p2pnet.errors import RefusedError, UsageError
from p2pnet.platforms.paths import has_separator
from p2pnet.platforms.terminal import command_line

if TYPE_CHECKING:
    from p2pnet.api.blocking import Client, Network
    from p2pnet.training.jobs import TrainingOptions

_BASE_NAME_CHARS_MAX = 56  # leaves room for "-adapter"
_DATA_HELP = (
    "The training data: a file (.jsonl, .json, .parquet, .csv, .xlsx, .npz, .safetensors), its "
    "URL, or a 'pattern*' of files; text:FILE for plain text; a folder with one folder of images "
    "per class; OWNER/NAME or 'OWNER/NAME#config=C&split=S' on the Hugging Face hub; a registered "
    "dataset; or the built-in digits:train or python-reference:train. 'REF[:1000]' takes a slice. "
    "For a language model, repeat the flag to mix data, with weights such as 'REF#weight=2'."
)


max_length_option = click.option(
    "--max-length", type=Integer(1), metavar="TOKENS",
    help="The most tokens in a language model's sample. Default: the network's; for a new "
    "adapter 2,048, or what its data needs. If it is given, longer rows are shortened or skipped.",
)  # fmt: skip


def training_options(
    command: Callable[..., None], *, needs_data: bool = True
) -> Callable[..., None]:
    """Adds the options that select the data and its order."""
    for option in (
        click.option(
            "--seed", type=Integer(0), default=0, show_default=True,
            help="Seed for shuffling. The order depends only on this and the epoch.",
        ),
        click.option(
            "--batch-size", type=Integer(1, 1024), default=None,
            show_default="32, or as many as the network takes; 8 for a language model, 4 for grpo",
            help="Samples per step. A last batch with fewer than `micro_batches` is dropped.",
        ),
        click.option(
            "--epochs", type=Integer(1), default=1,
            show_default="1; for an adapter's conversations, task or grpo, enough to learn",
            help="The number of passes over the data.",
        ),
        click.option(
            "--data", "refs", required=needs_data, multiple=True, metavar="REF",
            callback=apply_table_options,
            help=_DATA_HELP if needs_data else f"{_DATA_HELP} Default: a community's training mix.",
        ),
        max_length_option,
        table_options,
    ):  # fmt: skip
        command = option(command)
    return command


_SECTIONS = {
    "Data": "--data --max-length --columns --label --seed --allow-strangers",
    "Optimization": "--epochs --batch-size --lr --schedule --warmup",
    "LoRA adapters": "--adapter --name --rehearsal",
    "Preferences and rewards": (
        "--objective --beta --reward --group-size --temperature --reply-length"
    ),
    "Validation": "--validate --validate-every --keep --stop-after",
    "Running and logging": "--detach --after --again --log --traces",
}


@click.command(
    cls=SectionedCommand,
    sections=_SECTIONS,
    example="train smol --adapter r=8 --name tuned --data chats.jsonl",
)
@click.argument("name")
@partial(training_options, needs_data=False)
@click.option(
    "--adapter", default="", metavar="r=N,...",
    help="Train a LoRA adapter for NAME, which may then also be a hub model or ./PATH. Give its "
    "rank, as in r=8, and optionally more, as in "
    "r=8,alpha=16,lr=0.0002,rounds=auto,check=all,replicas=2,target_modules=q_proj,v_proj. "
    "By default it adapts all linear layers except routers, experts and the head.",
)  # fmt: skip
@click.option(
    "--name", "adapter_name", default="", metavar="NEW",
    help="With --adapter: the name of the new adapter. Default: NAME-adapter.",
)  # fmt: skip
@click.option(
    "--rehearsal", type=Integer(0), metavar="N",
    show_default="for an adapter's conversations 4 or half a batch, and less for large data",
    help="How many of the model's own conversations each step rehearses, so that it keeps what it "
    "knew. Give 0 to change its style or language.",
)  # fmt: skip
@click.option(
    "--objective", type=click.Choice(["dpo", "grpo"]),
    help="Train an adapter in rounds on pairs of chosen and rejected answers (dpo), or on the "
    "rewards of its own replies to prompts (grpo). Default: next-token prediction.",
)  # fmt: skip
@click.option(
    "--beta", type=FiniteFloat(0), show_default="0.1",
    help="For dpo: the strength of the KL penalty. A higher value keeps the model closer to its "
    "weights at the job's start.",
)  # fmt: skip
@click.option(
    "--reward", multiple=True,
    help="For grpo: how replies are scored. `number`, `exact`, `choice` and `choice:A,B` compare a "
    "reply with the row's answer; `pattern:REGEX`, `json` and `json:SCHEMA` check its form. Repeat "
    "it for a weighted mean, as in '0.2*json'.",
)  # fmt: skip
@click.option(
    "--group-size", type=Integer(2), metavar="N", show_default="4",
    help="For grpo: how many replies are sampled for each prompt.",
)  # fmt: skip
@click.option(
    "--temperature", type=FiniteFloat(0), show_default="1",
    help="For grpo: the temperature at which replies are sampled.",
)  # fmt: skip
@click.option(
    "--reply-length", type=Integer(1), metavar="TOKENS", show_default="128",
    help="For grpo: the most tokens in a reply.",
)  # fmt: skip
@click.option(
    "--detach", is_flag=True,
    help="Run as a job that needs no client; `p2pnet jobs` shows its progress.",
)  # fmt: skip
@click.option(
    "--after", default="", metavar="NETWORK",
    help="With --detach: queue this job until that network's job is done, stopped or has failed.",
)  # fmt: skip
@click.option(
    "--lr", type=FiniteFloat(0), metavar="RATE", show_default="as before",
    help="The learning rate for this run and later ones.",
)  # fmt: skip
@click.option(
    "--schedule", metavar="constant|cosine|wsd|step:N:FACTOR",
    help="The learning rate schedule. `cosine` decays to 0; `wsd` holds the rate for half of the "
    "job, and then lowers it linearly. Default: wsd for a language model in rounds, else constant.",
)  # fmt: skip
@click.option(
    "--warmup", type=Integer(0), metavar="STEPS",
    help="Learning rate warm-up steps. Default: 0; with the default wsd 5 % of the job, up to 100.",
)  # fmt: skip
@click.option(
    "--validate", "validation_refs", multiple=True, metavar="REF", callback=apply_table_options,
    help="Held-out data, which is evaluated after every epoch. If it has splits, the default is "
    "validation or test.",
)  # fmt: skip
@click.option(
    "--validate-every", type=Integer(1), metavar="STEPS",
    help="Evaluate the --validate data at this interval of steps, instead of after every epoch.",
)  # fmt: skip
@click.option(
    "--keep", default="", metavar="best|last:N",
    help="Which commits to keep for `export --step`: the best by --validate, or the last N, up to "
    "16. A job with --validate always keeps its best.",
)  # fmt: skip
@click.option(
    "--stop-after", type=Integer(1), metavar="N",
    help="Early stopping: stop after N validations without a lower loss.",
)  # fmt: skip
@click.option(
    "--log", type=AnyPath(path_type=Path), metavar="FILE.csv|DIRECTORY",
    help="Log metrics as CSV or for TensorBoard. With --detach, use "
    "`p2pnet attach --log`.",
)  # fmt: skip
@click.option(
    "--again", is_flag=True,
    help="If the same command was interrupted, start it again from the weights that it began "
    "with. A community's new adapter starts from the base model, however little is new, and "
    "replaces an interrupted one that continued the release's.",
)  # fmt: skip
@click.option(
    "--allow-strangers", is_flag=True,
    help="Let machines that nobody has invited get the data. A public swarm needs this for your "
    "own files. Without it, a public community trains data outside its mix only on trusted nodes "
    "and invited machines.",
)  # fmt: skip
@traced
@client_options
def train(
    name: str,
    refs: tuple[str, ...],
    max_length: int | None,
    epochs: int,
    adapter: str,
    adapter_name: str,
    detach: bool,
    after: str,
    lr: float | None,
    validation_refs: tuple[str, ...],
    log: Path | None,
    again: bool,
    allow_strangers: bool,
    common: CommonOptions,
    **options: Unpack[TrainingOptions],
) -> None:
    """Train a network, or fine-tune a language model.

    Training continues from the current weights. Ctrl-C commits the decided steps. The same command
    then resumes at the same sample, even after a crash; in rounds, at that round or epoch. If
    the orchestrator fails, this waits up to 10 minutes for another.

    \b
    JSON, one line each:
    {"epoch", "loss", "accuracy", "samples_per_s"}: accuracy is null unless the loss
        classifies, and per token for sequences; with --validate also "val_loss",
        "val_accuracy"; for a language model "tokens_per_s"
    {"event": "validated", "step", "loss", "accuracy"}: on the --validate data
    {"event": "rollouts", "step", "reward", "reply_length", "without_signal", "cut_off"}:
        after each round of grpo, whose epochs and validations have "reward" too
    {"event": "done", "steps", "model_digest"}: model_digest is null if you may not read
        the weights; with --adapter also "network", the adapter's name; after grpo also
        "reward_gain", as in `jobs`
    {"network", "steps"}: all that --detach prints, with "seconds_left" if it has an estimate
    """
    from p2pnet.training.data.training_data import TrainingData
    from p2pnet.training.fine_tuning import FineTuning

    if validation_refs:
        options["validation"] = TrainingData(validation_refs, max_length=max_length, held_out=True)
    request: dict[str, Any] = {"adapter": adapter, "name": adapter_name, "max_length": max_length}
    request |= {"lr": lr, **options}
    if click.get_current_context().get_parameter_source("epochs") is not ParameterSource.DEFAULT:
        request["epochs"] = epochs
    FineTuning.parse(**request)  # reports invalid options before connecting
    if after and not detach:
        raise UsageError("--after queues a job that runs without this command: add --detach")
    if detach and log:
        raise UsageError(
            f"--log writes on this machine, which --detach does not need: `p2pnet attach {name} "
            f"--log {command_line(str(log))}` follows the job"
        )
    data = TrainingData(refs, max_length=max_length) if refs else None
    with common.connect(allow_strangers=allow_strangers) as client:
        try:
            data = data or TrainingData(client.training_mix(), max_length=max_length)
        except UsageError as error:
            raise click.UsageError(f"Missing option '--data': {error}") from None
        if adapter and has_separator(name):
            network = _import_base(client, Path(name))
        else:
            network = client.network(name)
        if detach:
            network = network.fine_tune(data, detach=True, after=after, resume=not again, **request)
            _print_detached(client, network, common, after)
            return
        predicts_tokens = bool(network.graph.tokenizer) and not options.get("objective")
        with Progress(as_json=common.as_json, predicts_tokens=predicts_tokens) as progress:
            network = network.fine_tune(
                data,
                on_notice=progress.notice,
                callbacks=[progress],
                log=log,
                resume=not again,
                **request,
            )
        name = network.name
        with doing(lambda: WorkStatus("reading the result")):
            done = {
                "event": "done",
                "steps": network.status().committed_step,
                "model_digest": final_digest(client, network, is_asked=common.as_json),
            }
            release = how_to_release(client, network)
            job = network.job() if progress.is_job or options.get("objective") else None
    if adapter:
        done["network"] = name
    if job and "reward_gain" in job:
        done["reward_gain"] = job["reward_gain"]
    next_step = release or (_how_to_use_adapter(name) if adapter else "")
    lines = [f"Recovered from: {reason}" for reason in network.recoveries]
    common.print(done, [*lines, *closing_lines(name, done, job, next_step)])


def closing_lines(
    name: str, done: Mapping[str, Any], job: Mapping[str, Any] | None, next_step: str
) -> Iterator[str]:
    """Says how a run has ended. Only one that has done its work is called trained."""
    from p2pnet.training.reward_check import has_not_improved

    if has_not_improved(job):
        yield f"Ended after step {done['steps']}, without improving the model."
    elif job and job["state"] == "stopped":
        why = job["detail"] and f": {printable(job['detail'])}"
        yield f"Stopped after {job['step']} of {job['steps']} steps{why}."
        if next_step:
            yield f"{name} keeps what it has learned. {next_step}"
    else:
        digest = done["model_digest"]
        yield f"Done after step {done['steps']}." + (f" Model digest {digest}." if digest else "")
        if next_step:
            yield f"{name} is trained. {next_step}"


def _how_to_use_adapter(name: str) -> str:
    return (
        f"`p2pnet merge {name} --name NEW` runs it at full speed. `p2pnet export {name} --output "
        "FILE.gguf` is for llama.cpp, `--output DIRECTORY` for peft, and with `--merge` for "
        "transformers."
    )


def how_to_release(client: Client, network: Network) -> str:
    """The next step after training a community's network; empty outside a community."""
    policy = client.run(client.session.policy())
    if not policy.community_id:
        return ""
    job = network.job()
    which = "best" if job and job["best"] and job["best"]["step"] in job["kept"] else "latest"
    return (
        f"Members get it once it is released: a governor's `p2pnet propose --release {which} --of "
        f"{network.name}` first compares it with the current model."
    )


def _print_detached(client: Client, network: Network, common: CommonOptions, after: str) -> None:
    from p2pnet.training.expected_time import ESTIMATE_S_MIN, expected_s

    session, name, job = client.session, network.name, network.job()
    assert job is not None
    policy, me = client.run(session.policy()), client.run(session.info()).peer_id
    needs = ", and no longer needs this machine."
    if me in policy.trusted:
        needs = ". Keep this node running: training needs a majority of the trusted nodes."
    elif not policy.trusted:
        hosts = {each.peer_id for each in client.run(session.hosting_member_records())}
        if me in hosts and len(hosts) < 3:  # the others are no majority
            needs = ". Keep this node running: so small a swarm may not go on without it."
    row: dict[str, Any] = {"network": name, "steps": job["steps"]}
    takes = ""
    if (seconds := client.wait(expected_s(session, network.info)) or 0) >= ESTIMATE_S_MIN:
        row["seconds_left"], takes = seconds, f" That takes about {format_duration(seconds)}."
    when = f" once the job of {after} has ended" if "after" in job else ""
    text = (
        f"The swarm trains {name} for {job['steps']} steps{when}{needs}{takes} "
        f"`p2pnet attach {name}` shows the progress, `p2pnet stop {name}` ends it."
    )
    common.print(row, text)


def _import_base(client: Client, path: Path) -> Network:
    """Imports a checkpoint under the last part of its path, or finds that import."""
    name = re.sub(r"[^a-z0-9_.-]+", "-", public_name(str(path)).lower())
    name = name.lstrip(".-")[:_BASE_NAME_CHARS_MAX]
    with ProgressBar("sending weights") as bar:
        network = client.import_model(path.expanduser(), name=name or "model", stored=bar.show_mib)
    click.echo(f"The base model is imported as {network.name}.", err=True)
    return network


def final_digest(client: Client, network: Network, *, is_asked: bool) -> str | None:
    """Returns the `model_digest`, or None if the owner does not let this user read the weights.

    It is also None if frozen weights would have to be hashed, unless it `is_asked` for.
    """
    from p2pnet.training.commits import logged_digest, logs_digest
    from p2pnet.v1.common_pb2 import REFUSAL_CODE_NO_ACCESS

    if not (is_asked or logs_digest(network.graph)):
        return None
    try:
        return client.wait(logged_digest(client.session, network.info)) or network.digest()
    except RefusedError as error:
        if error.code != REFUSAL_CODE_NO_ACCESS:
            raise
        return None


class Progress(ProgressBar, Callback):
    """Shows training progress: a bar and text lines, or JSON."""

    def __init__(self, *, as_json: bool, predicts_tokens: bool = False) -> None:
        super().__init__("training")
        self._as_json = as_json
        self._pace = Pace(None, 0, 0.0)
        self._accuracy_name = "token accuracy" if predicts_tokens else "accuracy"
        self._reward = self._loss = ""
        self.is_job = False  # then the estimate is its orchestrator's
        self._job_left_s: float | None = None

    def on_begin(self, steps: int | None, done: int) -> None:
        self._pace, self.total = Pace(steps, done, time.monotonic()), steps
        self.done = done

    def on_step(self, step: int, loss: float) -> None:
        self.done = max(self.done, self.steps_done)  # later rounds may be under way already
        self._loss = f"loss {loss:.4f}"

    def on_estimate(self, seconds_left: float | None) -> None:
        self.is_job, self._job_left_s = True, seconds_left

    def on_end(self) -> None:
        self._job_left_s = None

    def on_rollouts(self, row: Mapping[str, Any]) -> None:
        self._reward = f"reward {row['reward']:.3f}"
        self._print({"event": "rollouts", **row}, rollouts_line(row))

    def on_progress(self, done: float, tokens: float) -> None:
        self._pace.advance(done, tokens, time.monotonic())
        self.done = int(done)

    def on_validation(self, score: Mapping[str, Any]) -> None:
        self._print({"event": "validated", **score}, score_line(score, self._accuracy_name))

    def on_epoch(self, row: dict[str, Any]) -> None:
        self._print(row, epoch_line(row, self._accuracy_name))

    def notice(self, text: str) -> None:
        """Prints a message for the user."""
        click.echo(f"p2pnet: {printable(text)}", err=True)

    def status(self) -> WorkStatus:
        from p2pnet.inspection.progress_view import progress_text

        done, total = self.done, self.total
        if total is None and not done:
            return WorkStatus()
        steps = progress_text(done, total, self._seconds_left())
        text = ", ".join(filter(None, (steps, self._reward or self._loss, self._rate())))
        return WorkStatus(text, done / total if total else None)

    def _rate(self) -> str:
        rate = self._pace.tokens_per_s
        return f"{format_rate(rate)} tokens/s" if rate else ""

    def _seconds_left(self) -> float | None:
        return self._job_left_s if self.is_job else self._pace.seconds_left(time.monotonic())

    def _print(self, row: Mapping[str, Any], text: str) -> None:
        if self._as_json:
            print_json(row)
        else:
            click.echo(text, err=True)
