"""Answers a local client's request for a plan (`p2pnet plan`)."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.errors import MalformedError
from p2pnet.graph.compiler import from_json
from p2pnet.graph.settings import BATCH_MAX
from p2pnet.hops.peers import MemberView, Peers
from p2pnet.orchestrator.making_room import displaceable, ids_of, may_displace
from p2pnet.orchestrator.placement.cost_model import USUAL_SAMPLES, Samples
from p2pnet.orchestrator.placement.planner import hosts_among
from p2pnet.orchestrator.placement.report import plan_json
from p2pnet.orchestrator.placement.sharing import with_shared_weights
from p2pnet.records.policy import Policy
from p2pnet.v1.control_pb2 import PlanReply, PlanRequest
from p2pnet.v1.pnode_pb2 import DescribeRequest


async def answer_plan(
    swarm: Peers, request: PlanRequest, members: Sequence[MemberView], me: str, policy: Policy
) -> PlanReply:
    """Plans a network on the members; raises MalformedError or SpecError for a bad request."""
    graph = from_json(request.graph)
    if not 1 <= request.batch_size <= BATCH_MAX:
        raise MalformedError(f"a batch must have 1 to {BATCH_MAX} samples")
    if not 0 <= request.trained_share <= 1:
        raise MalformedError("the share of trained tokens must be from 0 to 1")
    hosts = hosts_among([each for each in members if policy.may_host(each, wall_ms())])
    plan = partial(
        plan_json,
        batch_size=request.batch_size,
        step_s=request.step_s,
        me=me,
        policy=policy,
        job_samples=request.job_samples,
        base=from_json(request.base) if request.base else None,
        samples=Samples(
            request.sample_tokens or USUAL_SAMPLES.tokens,
            request.trained_share or 1.0,
            request.longest_tokens,
        ),
    )

    async def plan_with(question: DescribeRequest | None) -> dict[str, Any]:
        asked, rooms = await with_shared_weights(
            swarm, graph, hosts, request.states, question=question
        )
        views = [
            replace(h, memory_free_bytes=rooms.get(h.peer_id, h.memory_free_bytes)) for h in asked
        ]
        return await asyncio.to_thread(plan, graph, members, hosts=views)  # may take seconds

    found = await plan_with(None)
    if "error" in found and policy.trusted and may_displace(graph):
        trusted = [
            each.peer_id for each in members if each.alive and each.peer_id in policy.trusted
        ]
        idle = await displaceable(swarm, trusted)
        found = await plan_with(DescribeRequest())  # member records lag behind an unloading
        if "error" in found and idle:
            found = await plan_with(DescribeRequest(without=ids_of(idle))) | {"displaces": True}
    return PlanReply(json=json.dumps(found))
