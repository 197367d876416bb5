"""`p2pnet jobs`, `attach` and `stop`: detached training jobs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from p2pnet.base.text import printable
from p2pnet.cli.options import AnyPath, Command, CommonOptions, client_options


@click.command(cls=Command, example="jobs")
@client_options
def jobs(common: CommonOptions) -> None:
    """List the swarm's training jobs: the last one of each network.

    Attached runs are listed too, if they have a schedule, a learning rate or --validate.

    JSON: a list of {"network", "network_id", "state", "detail", "waits_for", "feeder", "began",
    "dataset", "epochs", "step", "steps", "steps_done", "seconds_left", "progress", "setback",
    "advice", "model_digest", "scores", "best", "kept"}.

    \b
    state: running, waiting, interrupted, done, stopped or failed
    feeder: the peer that sends the batches
    steps: null if only the feeding program knows
    seconds_left: an estimate; null if unknown
    steps_done: the count that is displayed; unlike step, it includes unsaved rounds
    progress: those two in words; setback: why the count has just gone back, or ""
    advice: the one thing that would make a job in rounds faster, or ""
    scores: {"step", "loss", "accuracy"} on the --validate data; best: the best of them
    rollouts: only for grpo, its last rounds, as `train --json` prints them
    reward_gain: likewise: by how much the reward of greedy replies has risen; null until done
    model_digest: null with frozen weights, as in an adapter; `attach --json` computes it
    kept: steps whose weights `export --step` can read
    after, earlier_failure: only with `train --after`: that network's id, and a
        sentence if its job has failed, or else null
    """
    with common.connect() as client:
        rows = client.jobs()
    none = "There are no jobs: `p2pnet train NAME --data REF --detach` begins one."
    common.print(rows, _jobs_text(rows), none)


def _jobs_text(rows: list[dict[str, Any]]) -> Iterator[str]:
    from p2pnet.inspection.progress_view import time_left_text

    for row in rows:
        detail = f": {row['detail']}" if row["detail"] else ""
        of = f"/{row['steps']}" if row["steps"] else ""
        left = f", {time_left_text(row['seconds_left'])}" if row["seconds_left"] else ""
        yield f"{row['network']}  {row['state']}  {row['steps_done']}{of}{left}{detail}"
        if row["setback"]:
            yield f"  {row['setback']}"
        if failure := row.get("earlier_failure"):
            yield f"  {printable(failure)}"
        yield from (f"  {line}" for line in scores_of(row))


def scores_of(job: dict[str, Any]) -> Iterator[str]:
    """Yields a line each for a job's last rollouts, last and best score, and how to export."""
    from p2pnet.client.callbacks import rollouts_line, score_line
    from p2pnet.inspection.job_json import export_of

    yield from map(rollouts_line, job.get("rollouts", ())[-1:])
    if not job["scores"]:
        return
    yield score_line(job["scores"][-1])
    if job["best"] not in (None, job["scores"][-1]):
        yield f"best, {score_line(job['best'])}"
    if command := export_of(job):
        yield f"the best weights: {command}"


@click.command(cls=Command, example="attach tuned")
@click.argument("name")
@click.option(
    "--log", type=AnyPath(path_type=Path), metavar="FILE.csv|DIRECTORY",
    help="Log metrics as CSV or for TensorBoard.",
)  # fmt: skip
@client_options
def attach(name: str, log: Path | None, common: CommonOptions) -> None:
    """Follow a training job's progress. Ctrl-C leaves the job running.

    An epoch's metrics omit steps that an earlier feeder sent. JSON: as for `p2pnet train`, with the
    events rollouts, validated, done or stopped.
    """
    from p2pnet.cli.training import Progress, final_digest, how_to_release
    from p2pnet.client.callbacks import log_to
    from p2pnet.client.datasets import tokens_per_sample
    from p2pnet.client.network_handle import NetworkHandle
    from p2pnet.inspection.job_json import job_json
    from p2pnet.log.jobs import begun
    from p2pnet.training.followed_jobs import follow
    from p2pnet.training.reward_check import has_not_improved

    logs = [log_to(log)] if log else []
    with common.connect() as client:
        network = client.network(name)
        handle = NetworkHandle(client, network.info)
        terms = begun(client.wait(handle.status()).job.begin)
        predicts_tokens = bool(network.graph.tokenizer) and not terms.HasField("objective")
        with Progress(as_json=common.as_json, predicts_tokens=predicts_tokens) as progress:
            tokens = client.wait(tokens_per_sample(client.session, terms.dataset))
            callbacks = [progress, *logs]
            client.wait(follow(handle, callbacks, progress.notice, sample_tokens=tokens))
        job = job_json(status := client.wait(handle.status())) or {}
        digest, terms = job["model_digest"], begun(status.job.begin)
        is_last_commit = status.committed_step == terms.after_step + terms.steps
        if not digest and common.as_json and job["state"] == "done" and is_last_commit:
            digest = final_digest(client, network, is_asked=True)
        release = how_to_release(client, network)
    text = f"Stopped after {job['step']} steps."
    if has_not_improved(job):
        text = f"Ended after {job['steps']} steps, without improving the model."
    elif job["state"] == "done":
        text = f"Done after {job['steps']} steps." + (f" Model digest {digest}." if digest else "")
        text += release and f"\n{release}"
    event = {"event": job["state"], "steps": job["step"], "model_digest": digest}
    common.print(event, text)


@click.command(cls=Command, example="stop tuned")
@click.argument("name")
@client_options
def stop(name: str, common: CommonOptions) -> None:
    """Stop a training job, and keep the steps trained so far.

    The user who started it, the network's owner and any governor may. JSON: {"network"}.
    """
    with common.connect() as client:
        client.network(name).stop_job()
    common.print({"network": name}, f"The job of {name} is stopped.")
