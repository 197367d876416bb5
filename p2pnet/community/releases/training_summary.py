"""Collects what the logs say about the training of a commit or a release, for its model card."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from p2pnet.client import datasets
from p2pnet.client.log_reading import history_of
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.community.charters.charters import find_charter, versions_of
from p2pnet.community.membership.credits import credited_names
from p2pnet.community.migration.succession import manifest_of
from p2pnet.community.releases import release_list, stored_comparisons
from p2pnet.community.releases.model_card import TrainingSummary
from p2pnet.community.releases.release_verification import release_verification
from p2pnet.data.dataset_json import descriptor_json
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.settings import ALL, OFF
from p2pnet.log.history import History
from p2pnet.log.scores import jobs_before, reward_job, score_of
from p2pnet.records.dataset_sources import has_source
from p2pnet.records.release_numbers import identity_of, numbered
from p2pnet.v1.log_pb2 import JobBegin, JobScore
from p2pnet.v1.records_pb2 import Dataset, Release


async def summarize(
    session: Session, network: NetworkInfo, step: int
) -> tuple[str, TrainingSummary | None]:
    """Returns the model's title, and its training unless no log records any.

    Raises:
        RemoteError, NotFoundError: the log or the charter cannot be read.
    """
    if network.release is not None:
        return await _of_release(session, network.charter.partition("@")[0], network.release)
    if not step:
        return network.name, None
    log = await history_of(session, network)
    return network.name, await _summary(session, log, step, score_of(log, step))


async def _of_release(
    session: Session, charter_id: str, release: Release
) -> tuple[str, TrainingSummary | None]:
    charter = await find_charter(session, charter_id)
    versions = await versions_of(session, charter)
    found = {identity_of(each.release): each for each in numbered(versions)}.get(
        identity_of(release)
    )
    title = f"{charter.current.name} v{found.number}" if found else release.name
    log = (await release_list.training_logs(session, [release])).get(release.of)
    if log is None or not release.step:
        return title, None
    score = release.score if release.HasField("score") else score_of(log, release.step)
    verification = release_verification(found, log, versions) if found else None
    text = verification["text"] if verification else ""
    summary = await _summary(session, log, release.step, score, text)
    compared = await stored_comparisons.find(session, versions, [release.model_digest])
    row = compared.get(release.model_digest, {})
    return title, replace(summary, comparison=row.get("text", ""), held_out=row.get("held_out"))


async def _summary(
    session: Session, log: History, step: int, score: JobScore | None, verification: str = ""
) -> TrainingSummary:
    assert log.genesis is not None
    graph, jobs = from_json(log.genesis.graph), jobs_before(log, step)
    policy = await session.policy()
    if policy.trusted:
        held, statuses = await datasets.held_by_trusted(session, policy)
    else:
        held, statuses = await datasets.kept(session), None
    known = {dataset_id: dataset.about for dataset_id, (dataset, _) in held.items()}
    descriptors = [release_list.descriptor_of(job, known) for job in jobs]
    # Anybody can register a name, so a name refers only to a dataset that a job could have read.
    sources = [
        dataset
        for dataset, _ in held.values()
        if policy.accepts(dataset) or (statuses and statuses[dataset.dataset_id].was_listed)
        if any(has_source(about, dataset) for about in descriptors)
    ]
    named_data = {
        source.reference: [each.about for each in sources if each.about.name == source.name]
        for about in descriptors
        for source in about.sources
        if source.name
    }
    contributors = release_list.contributors_of(log, step)
    names = await credited_names(session, [row["peer_id"] for row in contributors])
    named = (row | {"name": names.get(row["peer_id"])} for row in contributors)
    return TrainingSummary(
        step=step,
        settings=_network_settings(graph, log.genesis.inherited.provenance.continued.release),
        jobs=list(map(_job_settings, jobs)),
        data=[
            _with_origin(row, known, named_data) for row in release_list.data_of(log, step, known)
        ],
        is_data_complete=not any(about.has_more_sources for about in descriptors),
        scores=_scores(score, has_reward=reward_job(log, step) is not None),
        contributors=[row for row in named if row["name"] != ""],  # "" has opted out
        verification=verification or _configured_verification(log, graph),
    )


def _with_origin(
    row: dict[str, Any], known: Mapping[str, Dataset], named_data: Mapping[str, list[Dataset]]
) -> dict[str, Any]:
    """Adds `source` and `license` to a row of `data_of`.

    Args:
        named_data: by reference, the datasets that have the name in it.
    """
    named = named_data.get(row["name"], [])
    about = known.get(row["id"])
    if row["id"] is None and len(named) == 1:
        about = named[0]
    if about is None:  # a file, a dataset on the Hub, or one that has been dropped
        return row | {"source": row["name"], "license": None}
    described = descriptor_json(about)
    return row | {"source": described["source"], "license": described["license"]}


def _network_settings(graph: CompiledGraph, continued: str) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    if adapter := next(iter(adapters_of(graph).values()), None):
        settings["LoRA rank"] = adapter.config["rank"]
        settings["LoRA alpha"] = adapter.config["alpha"]
        settings["LoRA target modules"] = ", ".join(graph.target_modules.split())
        settings["base weights"] = graph.weights
        settings["continues the adapter of"] = continued
    settings["optimizer"] = graph.optimizer.type
    settings["learning rate"] = graph.optimizer.config.get("lr")
    settings["weight decay"] = graph.optimizer.config.get("weight_decay")
    settings["maximum length"] = graph.max_length
    settings["strategy"] = "DiLoCo" if graph.rounds else "synchronous"
    return {name: value for name, value in settings.items() if value}


def _job_settings(job: JobBegin) -> dict[str, Any]:
    settings = {
        "first step": job.after_step + 1,
        "planned steps": job.steps,
        "epochs": job.epochs,
        "batch size": job.batch_size,
        "learning rate": job.lr,
        "schedule": job.schedule.kind,
        "warmup steps": job.schedule.warmup,
        "own conversations rehearsed per step": job.rehearsal.per_step,
        "objective": job.objective.kind,
        "beta": job.objective.beta,
        "reward": job.objective.reward,
        "scored by an earlier release's rules": job.objective.has_earlier_rules,
    }
    return {name: value for name, value in settings.items() if value} | {"seed": job.seed}


def _scores(score: JobScore | None, *, has_reward: bool) -> dict[str, float]:
    if score is None:
        return {}
    if has_reward:
        return {"reward": 1 - score.loss}
    if score.answers:
        return {"loss": score.loss, "accuracy": score.correct / score.answers}
    return {"loss": score.loss}


def _configured_verification(log: History, graph: CompiledGraph) -> str:
    """What can be said of weights that are not a community's release."""
    if manifest_of(log).community:
        return "Export a release by its community's name to see how it was verified."
    if graph.check_mode == OFF:
        return "The training was not verified."
    share = "all" if graph.check_mode == ALL else "a sample"
    return f"The network was set to have other peers recompute {share} of its training."
