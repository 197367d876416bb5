"""Decides how a community's networks continue after its trusted nodes have changed. Sans-I/O.

A network's trusted nodes are fixed in its manifest, so the change ends it. A *successor* of the
same name continues from its last commit, and names it as a predecessor. The old log needs no quorum
for that, because each entry carries the proof that it was decided.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.credits import credits
from p2pnet.log.entries import peek
from p2pnet.log.frozen import States, is_frozen
from p2pnet.log.history import History
from p2pnet.log.jobs import begun, datasets_of, queue_digest
from p2pnet.log.moved_jobs import inherited_job, moved_commit
from p2pnet.log.provenance import provenance_of
from p2pnet.log.replication.quorum import majority
from p2pnet.log.scores import known_entries, score_of
from p2pnet.log.stored_networks import is_superseded
from p2pnet.log.verdicts import unexpired
from p2pnet.records.charter import is_release
from p2pnet.records.community import Community
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.manifest import PREDECESSORS_MAX, Terms, pin_of
from p2pnet.v1 import log_pb2, records_pb2


@dataclass(frozen=True, slots=True)
class Succession:
    """An ended network, and its successor if that has been submitted already."""

    ended: History
    successor: History | None = None


def manifest_of(history: History) -> records_pb2.Manifest:
    """The manifest of a log that is not empty."""
    assert history.parsed_manifest is not None
    return history.parsed_manifest


def newest_provable(
    remaining: History | None, removed: History | None, trusted: Container[str]
) -> History | None:
    """Chooses between the longest copies of a log on trusted nodes and on removed ones.

    Removed nodes that are a majority of the replicas could have appended anything since their
    removal. Their copy then counts only if there is no other.
    """
    if remaining is None or removed is None:
        return remaining or removed
    replicas = remaining.log_replicas
    decide_alone = sum(peer not in trusted for peer in replicas) >= majority(replicas)
    return remaining if decide_alone or removed.next_slot <= remaining.next_slot else removed


def latest_networks(community: Community, logs: Iterable[History]) -> list[History]:
    """The newest open network of each name that no other continues; bases before adapters."""
    ours = [log for log in logs if log.manifest and not community.why_excluded(log.manifest)]
    continued = {each for log in ours for each in manifest_of(log).predecessors}
    found = [log for log in ours if log.network_id not in continued and log.closing is None]
    newest = {manifest_of(log).name: log for log in sorted(found, key=age_of)}
    return sorted(newest.values(), key=age_of)


def age_of(log: History) -> tuple[int, int, str]:
    """Orders networks from the oldest to the newest."""
    return manifest_of(log).generation, manifest_of(log).created_at_ms, log.network_id


def last_reached(community: Community, logs: Iterable[History]) -> int:
    """The last generation before the current one to which a network has moved; 0 if none."""
    moved = (manifest_of(log) for log in logs if len(log.lineage) > 1)
    earlier = (each.generation for each in moved if each.generation < community.generation)
    return max(earlier, default=0)


def plan(community: Community, logs: Iterable[History], now_ms: int) -> list[Succession]:
    """The networks to continue, and the successors whose setup may have been interrupted.

    The new nodes may not have room for all, so the most needed ones come first.
    """
    by_id, found = {log.network_id: log for log in logs}, []
    for log in latest_networks(community, by_id.values()):
        manifest = manifest_of(log)
        if not community.is_current(manifest):
            if not 0 < manifest.limits.expires_at_ms <= now_ms:
                found.append(Succession(log))
        elif manifest.predecessors and manifest.predecessors[0] in by_id:
            found.append(Succession(by_id[manifest.predecessors[0]], log))
    ended = [move.ended for move in found]
    return sorted(
        found, key=lambda move: (_rank(community, move.ended), len(jobs_ahead(move.ended, ended)))
    )


def jobs_ahead(log: History, logs: Sequence[History]) -> list[History]:
    """The networks with the unfinished jobs that a network's job is queued after, nearest first."""
    if log.job is None or not log.job.begin.HasField("after"):
        return []
    after = log.job.begin.after
    for other in logs:
        job = other.job if after.network_id in other.lineage else None
        if job is not None and job.is_unfinished and queue_digest(job.begin) == after.digest:
            return [other, *jobs_ahead(other, logs)]
    return []


def _rank(community: Community, log: History) -> int:
    """Orders the current release, the networks in training, the others, and the superseded ones."""
    assert log.manifest is not None
    if community.release is not None and is_release(community.release, log.manifest):
        return 0
    is_origin = community.release is not None and community.release.of in log.lineage
    if is_origin or (log.job is not None and log.job.end is None):
        return 1
    return 3 if is_superseded(community, log.manifest) else 2


def needs_dataset(community: Community, networks: Sequence[History], dataset: OpenDataset) -> bool:
    """Whether the trusted nodes must get a dataset. A removed node may offer anything.

    A former governor's datasets count only as far as the networks use them.
    """
    owner, used = dataset.about.owner, list[str]()
    for log in networks:
        used.append(str(peek(log.genesis.graph if log.genesis else b"", "tokenizer")))
        if log.job is not None:
            used += datasets_of(log.job.begin)
    is_of_release = (dataset.about.is_adapter or dataset.about.HasField("comparison")) and any(
        manifest_of(log).owner == owner and pin_of(manifest_of(log)) for log in networks
    )
    return community.accepts(dataset) or dataset.dataset_id in used or is_of_release


def required_datasets(community: Community, networks: Sequence[History]) -> dict[str, str]:
    """What each dataset is for that the community cannot work without, by id."""
    found = {}
    for log in networks:
        name = manifest_of(log).name
        if tokenizer := peek(log.genesis.graph if log.genesis else b"", "tokenizer"):
            found[str(tokenizer)] = f"the tokenizer of {name}"
        if log.job is not None and log.job.is_unfinished:
            found |= dict.fromkeys(datasets_of(log.job.begin), f"data of the job of {name}")
    return found | {each: f"the dataset {each} of the training mix" for each in community.mix}


def starting_points(ended: History) -> list[tuple[int, States]]:
    """The steps and states that a successor can start from, the preferred ones first."""
    genesis = ended.genesis
    assert genesis is not None
    is_initial = ended.revert_to == 0 and 0 not in ended.restorable
    if is_frozen(genesis) or ended.commit is None or is_initial:
        return [(int(genesis.step), genesis.states)]
    last = ended.commit.step if ended.revert_to is None else ended.revert_to
    steps = sorted((step for step in ended.restorable if step <= last), reverse=True)
    return [(step, ended.restorable[step].states) for step in steps]


def terms_of_successor(ended: History, hosts: int, now_ms: int) -> Terms:
    """The ended network's terms, for a community with this many live trusted nodes."""
    manifest = manifest_of(ended)
    limits = manifest.limits
    return Terms(
        hosts_min=min(limits.hosts_min, hosts),
        hosts_max=limits.hosts_max,
        claims_max=limits.claims_max,
        expires_in_s=max(1, limits.expires_at_ms - now_ms) / 1000 if limits.expires_at_ms else 0,
        pin=pin_of(manifest),
        predecessors=ended.lineage[:PREDECESSORS_MAX],
    )


def inheritance(
    ended: History, graph: CompiledGraph, step: int, now_ms: int
) -> log_pb2.Inheritance:
    """What a successor that starts from a step takes over."""
    return log_pb2.Inheritance(
        credits=credits(known_entries(ended), graph),
        score=score_of(ended, step),
        unverified=ended.restorable.get(step, log_pb2.Commit()).unverified,
        verdicts=unexpired(ended.verdicts, step, now_ms),
        provenance=provenance_of(ended, step),
    )


def run_start_to_move(ended: History, graph: CompiledGraph, step: int) -> log_pb2.Commit | None:
    """The start of the last run, for a successor that starts from a step.

    None if some of its weights come from the seed, so that no commit can name them.
    """
    start = ended.commits.run_start
    needed = {node.id for node in graph.nodes if node.param_shapes and not node.tied}
    if start is None or start.step >= step or not needed <= start.states.keys():
        return None
    return moved_commit(start, ended.restorable[step].states)


def job_to_move(ended: History, step: int) -> log_pb2.InheritedJob | None:
    """The job that a successor inherits if it starts from a step; None if it inherits none."""
    job = ended.job
    if job is None or step not in ended.restorable or step <= job.begin.after_step:
        return None
    if job.is_done and not (job.all_scores or job.kept):
        return None
    return inherited_job(job, ended.restorable[step])


def rest_of_training(ended: History, step: int) -> dict[str, log_pb2.JobBegin]:
    """The statement with which training goes on from a step, as arguments of `sign_job`.

    It resumes a running job, or else keeps a changed learning rate; {} if there is neither.
    """
    rates = [each.lr for each in map(begun, ended.terms.signed) if each.HasField("lr")]
    begin, job = log_pb2.JobBegin(lr=rates[-1] if rates else None), ended.job
    if job is None or not job.is_unfinished or job.is_done_at(step):
        return {"run": begin} if rates else {}
    begin.MergeFrom(job.begin)
    begin.after_step = min(begin.after_step, step)
    begin.done = step - begin.after_step
    if begin.facts.submitter:  # it becomes the job of the governor who signs this
        begin.facts.submitter = ""
    return {"begin": begin}


def replace_dataset(begin: log_pb2.JobBegin, old: str, new: str) -> None:
    """Changes a dataset's id wherever a job reads it."""
    if begin.dataset == old:
        begin.dataset = new
    if begin.validation == old:
        begin.validation = new
    if begin.rehearsal.dataset == old:
        begin.rehearsal.dataset = new
