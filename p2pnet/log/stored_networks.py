"""Which of a community's networks are *stored*: on the trusted nodes' disks, but not hosted.

A community makes a release and a trained network for each generation, and trains adapters that it
never releases. It would otherwise hold them all in memory. Sans-I/O.
"""

from __future__ import annotations

from p2pnet.graph.catalogue.components import ADAPTER
from p2pnet.log.frozen import is_community_release
from p2pnet.log.governed import newest_digest
from p2pnet.log.history import History
from p2pnet.log.jobs import Job
from p2pnet.records.charter import is_release
from p2pnet.records.manifest import network_id_of
from p2pnet.records.policy import Policy
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2, records_pb2

STORED = "stored"  # the state in a status
# In a graph's canonical JSON, which is slow to parse.
_ADAPTER_NODE = f'"type":"{ADAPTER}"'.encode()


def is_superseded(policy: Policy, signed: common_pb2.Signed | None) -> bool:
    """Whether a network is a release other than the current one, or the origin of only such.

    That includes a release that is only proposed.
    """
    if policy.charter is None or signed is None:
        return False
    manifest, current = records_pb2.Manifest.FromString(signed.payload), policy.release
    lineage = {network_id_of(signed), *manifest.predecessors}
    if is_community_release(manifest):
        return current is None or not is_release(current, signed)
    is_listed = not lineage.isdisjoint(policy.charter.networks)  # as every release's origin is
    return is_listed and current is not None and current.of not in lineage


def has_adapters(graph: bytes) -> bool:
    """Whether a compiled graph is that of a LoRA network."""
    return _ADAPTER_NODE in graph


def _is_used_adapter(history: History) -> bool:
    """Whether a network is an adapter, other than a new one that waits for its first job."""
    genesis, manifest = history.genesis, history.parsed_manifest
    if genesis is None or manifest is None or is_community_release(manifest):
        return False
    return (history.job is not None or bool(manifest.predecessors)) and has_adapters(genesis.graph)


def _is_training(history: History) -> bool:
    return (history.job is not None and history.job.end is None) or history.revert_to is not None


def is_storable(policy: Policy, history: History) -> bool:
    """Whether a network is hosted only on demand.

    It is open, has no running job, and is superseded or an adapter.
    """
    if _is_training(history) or history.closing is not None or history.manifest is None:
        return False
    signed = history.manifest
    if policy.charter is None:
        return False
    is_spare = is_superseded(policy, signed) or _is_used_adapter(history)
    return is_spare and not policy.why_ended(signed)


def details_of(history: History) -> log_pb2.LogDetails:
    """What a replica says about a log, so that clients need not read it."""
    return log_pb2.LogDetails(
        manifest=history.manifest,
        decision=newest_digest(history.access),
        has_adapters=history.genesis is not None and has_adapters(history.genesis.graph),
        is_training=_is_training(history),
    )


def logged_status(history: History, state: str, detail: str) -> orchestrator_pb2.StatusReply:
    """A network's status without its VNodes, from a log that is not empty."""
    genesis, commit, job = history.genesis, history.commit, history.job
    assert genesis is not None
    assert history.parsed_manifest is not None
    step = 0 if commit is None else int(commit.step)
    return orchestrator_pb2.StatusReply(
        network_id=history.network_id,
        name=history.parsed_manifest.name,
        state=state,
        detail=detail,
        term=history.term,
        step=step,
        committed_step=step,
        orchestrator=history.orchestrator,
        states=history.states,
        graph=genesis.graph,
        access=history.access,
        job=None if job is None else logged_job_status(job),
    )


def logged_job_status(job: Job) -> orchestrator_pb2.JobStatus:
    """A job's status without the figures that only its orchestrator has."""
    return orchestrator_pb2.JobStatus(
        begin=job.signed,
        end=job.end,
        scores=job.all_scores,
        kept=[int(commit.step) for commit in job.kept],
        loss_curve=dict(job.curve.points),
    )
