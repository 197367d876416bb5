"""A trusted node's summary of its community: jobs, their cost, and credits. Sans-I/O.

Every trusted node has all logs, and so can answer. Only a job's orchestrator adds its progress.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import asdict
from functools import lru_cache

from p2pnet.errors import MalformedError, SpecError
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.compiler import from_json
from p2pnet.graph.round_needs import least_memory_bytes, volunteer_needs
from p2pnet.graph.settings import PLANNED
from p2pnet.log.community_credits import by_peer, credits_in, current_logs, summed
from p2pnet.log.history import History
from p2pnet.records.policy import Policy
from p2pnet.v1 import log_pb2
from p2pnet.v1 import orchestrator_pb2 as pb

SUMMARY_FRESH_S = 2.0  # while no log grows, the summary is computed at most this often
JOBS_MAX = 16
ONLY_SAVED = "that is the last step saved, since the node that runs the job does not answer"


class Overview:
    """Answers `Orchestrator.Overview`.

    Args:
        logs: returns the logs that this node replicates.
        status_of: returns a network's status, or None unless this node orchestrates it.
    """

    def __init__(
        self,
        logs: Callable[[], Iterable[History]],
        status_of: Callable[[str], pb.StatusReply | None],
    ) -> None:
        self._logs, self._status_of = logs, status_of
        self._made_at, self._common = -math.inf, pb.OverviewReply()
        self._by_log: dict[tuple[str, int], list[log_pb2.Credit]] = {}  # by network and length
        self._credits: dict[str, log_pb2.Credit] = {}  # by peer
        self._total = log_pb2.Credit()

    def reply(self, request: pb.OverviewRequest, policy: Policy, now: float) -> pb.OverviewReply:
        """The summary for one member."""
        logs = current_logs(policy.community_id, self._logs())
        keyed = {(log.network_id, log.next_slot): log for log in logs}
        if has_grown := keyed.keys() != self._by_log.keys():
            self._count_credits(keyed)
        if has_grown or now >= self._made_at + SUMMARY_FRESH_S:
            self._made_at, self._common = now, self._summarize(policy, logs)
        reply = pb.OverviewReply(own=self._credits.get(request.peer_id), total=self._total)
        reply.MergeFrom(self._common)
        if not request.all_machines:
            for job in reply.jobs:
                _keep_only(request.peer_id, job)
        if request.all_credits:
            reply.credits.extend(self._credits.values())
        return reply

    def _count_credits(self, logs: dict[tuple[str, int], History]) -> None:
        known = self._by_log
        self._by_log = {key: known[key] if key in known else credits_in(logs[key]) for key in logs}
        self._credits = by_peer(row for rows in self._by_log.values() for row in rows)
        self._total = summed(self._credits.values())

    def _summarize(self, policy: Policy, logs: list[History]) -> pb.OverviewReply:
        def runs(log: History) -> bool:
            return bool(log.manifest and not (log.closing or policy.why_ended(log.manifest)))

        logs = sorted(filter(runs, logs), key=_recency, reverse=True)
        with_job = [log for log in logs if log.job is not None]
        shown = [log for log in with_job if log.job and log.job.end is None] or with_job[:1]
        reply = pb.OverviewReply()
        with suppress(MalformedError):  # a graph from another version
            reply.jobs.extend(self._job_of(log) for log in shown[:JOBS_MAX])
            if logs:
                reply.cost.CopyFrom(cost_of((shown or logs)[0]))
        return reply

    def _job_of(self, log: History) -> pb.JobSummary:
        assert log.job is not None
        assert log.genesis is not None
        job, graph = log.job, from_json(log.genesis.graph)
        row = pb.JobSummary(
            network_id=log.network_id,
            name=graph.name,
            state="running",
            steps=job.begin.steps,
            orchestrator=log.orchestrator,
            in_rounds=bool(graph.rounds),
        )
        step = 0 if log.commit is None else log.commit.step
        if job.end is not None:
            row.state, row.detail = job.end.state, job.end.detail
        elif (status := self._status_of(log.network_id)) is not None:
            step = status.step
            row.progress.CopyFrom(status.job.progress)
            if status.state != "training":
                row.state, row.detail = "waiting", status.detail
            row.note = status.volunteers.note
        row.step = max(0, min(step - job.begin.after_step, job.begin.steps))
        if job.end is None and not row.HasField("progress"):
            row.progress.steps_done, row.progress.setback = row.step, ONLY_SAVED
        return row


def _keep_only(peer_id: str, job: pb.JobSummary) -> None:
    """Drops the other machines' rows, which would multiply the traffic of a large community."""
    if machines := job.progress.machines:
        own = [each for each in machines if each.peer_id == peer_id]
        del machines[:]
        machines.extend(own)


def _recency(log: History) -> tuple[bool, int]:
    """Orders networks by the start of their last jobs, after those that have had none."""
    if log.job is not None:
        return True, log_pb2.JobTerms.FromString(log.job.signed.payload).issued_at_ms
    return False, log.parsed_manifest.created_at_ms if log.parsed_manifest else 0


def cost_of(log: History) -> pb.TrainingCost:
    """What a volunteer needs for a network; raises MalformedError for an unknown graph."""
    assert log.genesis is not None
    return _cost_of(bytes(log.genesis.graph))


@lru_cache(maxsize=4)  # all members ask for it, again and again
def _cost_of(graph_json: bytes) -> pb.TrainingCost:
    graph = from_json(graph_json)
    cost = pb.TrainingCost(name=graph.name, **asdict(volunteer_needs(graph)))
    # Only a member that reads the job's data knows how long its packs are.
    cost.least_memory_bytes = least_memory_bytes(graph, 0, aggregates=False)
    if not graph.trainable:  # a job would train an adapter, which needs only these weights
        cost.download_bytes = cost.disk_bytes = sum(node.state_bytes for node in graph.nodes)
        with suppress(SpecError):  # it can have none
            adapter = with_adapters(graph, Adaptation(rounds=PLANNED))
            least_bytes = least_memory_bytes(adapter, 0, aggregates=False)
            cost.least_memory_bytes = min(cost.memory_bytes, least_bytes)
    return cost
