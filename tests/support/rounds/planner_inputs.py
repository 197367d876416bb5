"""Graphs, ledgers and peers for tests of the round planners."""

from __future__ import annotations

from collections.abc import Mapping

from tiny_language import CONTEXT, language_graph

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.jobs import Job
from p2pnet.rounds.algorithm.assignments import Assignment
from p2pnet.rounds.orchestrator.round_ledger import WholeBatches
from p2pnet.rounds.planning.round_planner import Assignments, plan_round
from p2pnet.rounds.planning.round_sizes import Conditions
from p2pnet.v1 import common_pb2, log_pb2, pnode_pb2

GRAPH = language_graph(max_length=CONTEXT, rounds={"steps": 30})
AUTO = language_graph(max_length=CONTEXT, rounds={"steps": "auto"})
BATCH, AFTER = 8, 7


def ledger(
    steps: int,
    graph: CompiledGraph = GRAPH,
    commit: log_pb2.Commit | None = None,
    *,
    lr: float | None = None,
    keeps_work: bool = True,
) -> WholeBatches:
    terms = log_pb2.JobBegin(epochs=1, batch_size=BATCH, after_step=AFTER, steps=steps)
    job = Job("", common_pb2.Signed(), terms)
    return WholeBatches(graph, job, commit, lr=lr, keeps_work=keeps_work)


def begin(
    rounds: WholeBatches, after: int, speeds: Mapping[str, float], given: Conditions | None = None
) -> Assignments:
    """Plans the round after a step, and begins it."""
    rounds.begin(plan_round(rounds.view(after, given or Conditions()), speeds))
    return dict(rounds.plan.assignments)


def peers(number: int) -> dict[str, float]:
    return {f"p{each}": 0.0 for each in range(number)}


def report(assignment: Assignment, steps: int = 0) -> pnode_pb2.UpdateReport:
    return pnode_pb2.UpdateReport(
        steps=steps or assignment.steps,
        samples=assignment.samples,
        assignment=assignment.to_proto(),
    )
