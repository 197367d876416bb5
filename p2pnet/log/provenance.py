"""Tells which data a network's weights have learned, also in the networks before it. Sans-I/O.

A log has only its own jobs, and may be compacted, moved or lost with its trusted nodes. So in a
community, a network that starts from another's weights has their `Provenance` in its genesis.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pnet.log.entries import PROVENANCE_JOBS_MAX, parse_entry
from p2pnet.log.frozen import is_community_release, is_frozen
from p2pnet.log.history import History
from p2pnet.log.jobs import descriptors_of
from p2pnet.log.scores import jobs_before
from p2pnet.log.stored_networks import has_adapters
from p2pnet.records.withdrawals import may_contain
from p2pnet.v1.data_pb2 import Withdrawal
from p2pnet.v1.log_pb2 import JobBegin, JobTerms, Provenance, TrainedData
from p2pnet.v1.records_pb2 import Dataset


def provenance_of(log: History, step: int | None = None) -> Provenance:
    """The provenance of a network's weights after a step; by default after its last commit."""
    genesis, manifest = log.genesis, log.parsed_manifest
    assert genesis is not None
    assert manifest is not None
    found = Provenance()
    found.CopyFrom(genesis.inherited.provenance)
    is_derived = genesis.step or is_community_release(manifest) or has_adapters(genesis.graph)
    if is_derived and not genesis.inherited.HasField("provenance"):  # from before 0.7.0
        _add_unknown(found, 0, manifest.created_at_ms)
    if step is None:
        step = genesis.step if log.commit is None else log.commit.step
    jobs = jobs_before(log, step)
    is_compacted = parse_entry(log.entries[0]).HasField("checkpoint")
    if is_compacted and log.job and min([step, *(job.after_step for job in jobs)]) > genesis.step:
        _add_unknown(found, manifest.created_at_ms, _last_begun_ms(log))
    for data in map(_trained_data, _not_undone(jobs)):
        if data not in found.jobs:
            found.jobs.append(data)
    while len(found.jobs) > PROVENANCE_JOBS_MAX:
        at_ms = Dataset.FromString(found.jobs.pop(0).about).created_at_ms
        _add_unknown(found, at_ms, at_ms or _last_begun_ms(log))
    return found


def derived_provenance(log: History, step: int | None = None) -> Provenance:
    """The provenance of a release, adapter, merge or copy of a network's weights."""
    assert log.genesis is not None
    assert log.parsed_manifest is not None
    found = provenance_of(log, step)
    found.ClearField("continued")
    if is_frozen(log.genesis) and not is_community_release(log.parsed_manifest):
        found.base = log.parsed_manifest.name
    return found


def has_learned(provenance: Provenance, withdrawn: Sequence[Withdrawal]) -> bool:
    """Whether weights have learned any of this data, or may have in steps that are unknown."""
    jobs = [(job.dataset_id, Dataset.FromString(job.about)) for job in provenance.jobs]
    return any(
        any(may_contain(*job, each) for job in jobs) or _was_available(provenance, each)
        for each in withdrawn
    )


def _was_available(provenance: Provenance, withdrawal: Withdrawal) -> bool:
    """Whether the unknown steps could have read a dataset."""
    return (
        withdrawal.was_accepted
        and not withdrawal.is_copy
        and withdrawal.created_at_ms < provenance.unknown_until_ms
        and provenance.unknown_from_ms <= withdrawal.withdrawn_at_ms
    )


def _add_unknown(provenance: Provenance, from_ms: int, until_ms: int) -> None:
    if provenance.unknown_until_ms:
        from_ms = min(from_ms, provenance.unknown_from_ms)
    provenance.unknown_from_ms = from_ms
    provenance.unknown_until_ms = max(until_ms, provenance.unknown_until_ms)


def _last_begun_ms(log: History) -> int:
    assert log.job is not None
    return int(JobTerms.FromString(log.job.signed.payload).issued_at_ms)


def _not_undone(jobs: Sequence[JobBegin]) -> list[JobBegin]:
    """Leaves out a job if a later one starts from weights that have none of its steps."""
    return [
        job
        for number, job in enumerate(jobs, start=1)
        if all(later.after_step + later.done > job.after_step for later in jobs[number:])
    ]


def _trained_data(job: JobBegin) -> TrainedData:
    about = descriptors_of(job).get(job.dataset, Dataset())  # none if the charter lists it
    kept = Dataset(
        created_at_ms=about.created_at_ms,
        sources=about.sources,
        has_more_sources=about.has_more_sources,
    )
    return TrainedData(dataset_id=job.dataset, about=kept.SerializeToString())
