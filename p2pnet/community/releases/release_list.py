"""Lists a charter's releases, with what the logs say about their training."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from p2pnet.client import datasets
from p2pnet.client.replicated_logs import ReplicatedLog, find_logs, read_replicated_logs
from p2pnet.client.session import Session
from p2pnet.community.charters.charters import (
    find_charter,
    release_json,
    versions_of,
)
from p2pnet.community.membership.credits import credited_names
from p2pnet.community.migration.succession import age_of, manifest_of
from p2pnet.community.releases import stored_comparisons
from p2pnet.community.releases.release_verification import release_verification
from p2pnet.graph.compiler import from_json
from p2pnet.inspection.job_json import with_reward
from p2pnet.log.credits import credits
from p2pnet.log.history import History
from p2pnet.log.jobs import descriptors_of
from p2pnet.log.scores import jobs_before, known_entries, reward_job
from p2pnet.records.charter import content_of
from p2pnet.records.release_numbers import NumberedRelease, numbered
from p2pnet.records.service import Service
from p2pnet.training.data.training_data import MEM_SCHEME
from p2pnet.v1.log_pb2 import JobBegin
from p2pnet.v1.records_pb2 import Dataset, Release


async def list_releases(session: Session, charter_id: str) -> list[dict[str, Any]]:
    """Returns what `p2pnet releases --json` prints.

    Raises:
        NotFoundError: no online peer knows the charter, or all of its versions.
    """
    versions = await versions_of(session, await find_charter(session, charter_id))
    releases = numbered(versions)
    listed = await _all_logs(session) if releases else {}
    logs = await _training_logs(session, listed, [each.release for each in releases])
    is_pruned = _which_are_pruned(listed)
    known: dict[str, Dataset] = {}
    if logs and (community := await session.community()) is not None:
        held, _ = await datasets.held_by_trusted(session, community)
        known = {dataset_id: dataset.about for dataset_id, (dataset, _) in held.items()}
    rows = [_row(each, logs.get(each.release.of), is_pruned, known, versions) for each in releases]
    peers = dict.fromkeys(peer["peer_id"] for row in reversed(rows) for peer in row["contributors"])
    names = await credited_names(session, list(peers))
    compared = await stored_comparisons.find(session, versions, (row["digest"] for row in rows))
    for row in rows:
        row["comparison"] = compared.get(row["digest"])
        found = (peer | {"name": names.get(peer["peer_id"])} for peer in row["contributors"])
        row["contributors"] = [peer for peer in found if peer["name"] != ""]  # "" has opted out
    return rows


async def read_logs(session: Session) -> list[History]:
    """Reads all logs, also those of cancelled networks."""
    return await read_replicated_logs(session, await _all_logs(session))


async def training_logs(session: Session, releases: Sequence[Release]) -> dict[str, History]:
    """By `Release.of`, the earliest known log of the network that each release was made from."""
    return await _training_logs(session, await _all_logs(session), releases)


async def _all_logs(session: Session) -> dict[str, ReplicatedLog]:
    running = await find_logs(session, details=True)
    return running | await find_logs(session, closed=True, details=True)


async def _training_logs(
    session: Session, listed: Mapping[str, ReplicatedLog], releases: Sequence[Release]
) -> dict[str, History]:
    """A community's networks move, so a successor's log may be the only one left."""
    wanted = {release.of for release in releases}
    chosen = {key: log for key, log in listed.items() if wanted & {key, *log.manifest.predecessors}}
    newest_first = sorted(await read_replicated_logs(session, chosen), key=age_of, reverse=True)
    return {each: log for log in newest_first for each in log.lineage if each in wanted}


def _which_are_pruned(listed: Mapping[str, ReplicatedLog]) -> dict[bytes | str, bool]:
    """By network id, and in a community by `Release.content`, for which the newest log counts."""
    found: dict[bytes | str, bool] = {key: log.is_closed for key, log in listed.items()}
    logs = [(log.manifest, log) for log in listed.values() if log.details.HasField("manifest")]
    logs.sort(key=lambda pair: (pair[0].generation, pair[0].created_at_ms, pair[1].network_id))
    return found | {content_of(manifest): log.is_closed for manifest, log in logs}


def _row(
    found: NumberedRelease,
    trained: History | None,
    is_pruned: Mapping[bytes | str, bool],
    known: Mapping[str, Dataset],
    versions: Sequence[Service],
) -> dict[str, Any]:
    release, row = found.release, release_json(found)
    name = release.name.removesuffix(f"-{release.step}")
    date = datetime.fromtimestamp(found.decision.version // 1000, UTC)
    score = row.get("score")
    if score and trained and (job := reward_job(trained, release.step)):
        options = {
            "data": MEM_SCHEME + job.validation,
            "reward": job.objective.reward.split("\n"),
            "reply_length": job.objective.reply_tokens,
        }
        is_reproducible = not job.objective.has_earlier_rules
        score = with_reward(score, job) | {"evaluate": options if is_reproducible else None}
    return {
        "number": found.number,
        "network": name if trained is None else manifest_of(trained).name,
        "step": release.step,
        "digest": release.model_digest,
        "current": found.is_current,
        "name": release.name,
        "date": date.isoformat(),
        "proposed_at_ms": row["proposed_at_ms"],
        "why": row["why"],
        "score": score,
        "data": [] if trained is None else data_of(trained, release.step, known),
        "contributors": [] if trained is None else contributors_of(trained, release.step),
        "verification": release_verification(found, trained, versions),
        "pruned": is_pruned.get(release.content or release.network_id),
    }


def descriptor_of(job: JobBegin, known: Mapping[str, Dataset]) -> Dataset:
    """The descriptor of a job's training data; empty if it is lost."""
    return descriptors_of(job).get(job.dataset) or known.get(job.dataset) or Dataset()


def data_of(trained: History, step: int, known: Mapping[str, Dataset]) -> list[dict[str, Any]]:
    """The sources of the jobs up to a step. A job's dataset expires, but the log describes it."""
    found: dict[str, dict[str, Any]] = {}
    for job in jobs_before(trained, step):
        about = descriptor_of(job, known)
        for source in () if about.name else about.sources:
            dataset_id = source.dataset_id or None
            name = known.get(dataset_id, Dataset()).name if dataset_id else source.reference
            found[dataset_id or name] = {"id": dataset_id, "name": name or None}
        if about.name or not about.sources:
            found[job.dataset] = {"id": job.dataset, "name": about.name or None}
    return list(found.values())


def contributors_of(trained: History, step: int) -> list[dict[str, Any]]:
    """The work up to a step, the most first; after log compaction, up to the checkpoint."""
    assert trained.genesis is not None
    entries = [entry for entry in known_entries(trained) if entry.commit.step <= step]
    found = credits(entries, from_json(trained.genesis.graph))
    found.sort(key=lambda credit: -credit.flops_per_sample)
    keys = "peer_id", "steps", "samples", "replays"
    return [{key: getattr(credit, key) for key in keys} for credit in found]
