"""Chooses a network's training version, and checks that peers know it."""

from __future__ import annotations

import logging
from dataclasses import replace

from p2pnet.base.keys import short
from p2pnet.base.versions import TRAINING_VERSION
from p2pnet.client.session import Session
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.training_rules import RULES

logger = logging.getLogger(__name__)

NAMED_MAX = 3  # peers in a message


async def outdated_peers(session: Session, version: int) -> list[str]:
    """The live trusted nodes, or in an open swarm the hosts, that lack a training version."""
    members = filter((await session.policy()).may_store, await session.live_member_records())
    return [m.peer_id for m in members if max(1, m.capabilities.training_version) < version]


async def with_usual_version(
    session: Session,
    graph: CompiledGraph,
    existing: CompiledGraph | None = None,
    *,
    is_preset: bool = False,
    named: int | None = None,
) -> CompiledGraph:
    """Sets the training version of a network, and whether the planner chooses its steps.

    A network that exists keeps its settings. A new one gets the latest version if it trains in
    rounds, and is packed or a community's, unless that would exclude the `outdated_peers`.

    Args:
        is_preset: a community has preset its rounds, so the planner chooses their steps if it can.
        named: the version that its user has asked for, which `graph` already has.
    """
    if named == 1:
        return graph
    may_plan = is_preset and graph.rounds > 0 and graph.is_packed
    if existing is not None:
        version = named or max(graph.training_version, existing.training_version)
        plans_steps = graph.plans_steps or (may_plan and existing.plans_steps)
        return replace(graph, training_version=version, plans_steps=plans_steps)
    has_trusted = bool((await session.policy()).trusted)
    if not graph.rounds or not (graph.is_packed or has_trusted):
        return graph
    version = named or await latest_known(session, graph.name, graph.training_version)
    plans_steps = graph.plans_steps or (may_plan and RULES[version].has_planned_steps)
    return replace(graph, training_version=version, plans_steps=plans_steps)


async def latest_known(session: Session, name: str, least: int) -> int:
    """The latest version without `outdated_peers`, but at least the one that a network needs."""
    for version in range(least, TRAINING_VERSION):
        if outdated := await outdated_peers(session, version + 1):
            kind = "trusted node(s)" if (await session.policy()).trusted else "hosting peer(s)"
            logger.warning(
                "%d %s run a version before %s, so %s will train by the slower rules of training "
                "version %d: for the latest, update p2pnet on %s and start anew",
                len(outdated), kind, RULES[version + 1].first_release, name, version,
                named_peers(outdated),
            )  # fmt: skip
            return version
    return TRAINING_VERSION


async def check_trusted_nodes(session: Session, graph: CompiledGraph) -> None:
    """Raises UsageError if a trusted node could not replicate a network's log."""
    if outdated := await outdated_peers(session, graph.training_version):
        raise UsageError(
            f"{graph.name} needs training version {graph.training_version}, which {len(outdated)} "
            f"trusted node(s) lack: update p2pnet on {named_peers(outdated)} to "
            f"{graph.rules.first_release} or later"
        )


async def warn_of_outdated_trainers(session: Session, graph: CompiledGraph) -> None:
    """Says how many members cannot take part in a network's rounds until they are updated."""
    members = await session.hosting_member_records() if graph.training_version > 1 else ()
    if outdated := sum(not graph.is_known_to(member.capabilities) for member in members):
        logger.warning(
            "%d of %d machines run a version before %s, and cannot train %s until their owners "
            "update p2pnet", outdated, len(members), graph.version_needed, graph.name,
        )  # fmt: skip


def named_peers(peers: list[str]) -> str:
    """Names the first few of some peers, for a message."""
    return ", ".join(map(short, sorted(peers)[:NAMED_MAX])) + ", ..." * (len(peers) > NAMED_MAX)
