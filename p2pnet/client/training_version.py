"""Chooses a network's training version, and checks that peers know it and a job's reward."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace

from p2pnet.base.keys import short
from p2pnet.base.versions import REWARD_VERSION, TRAINING_VERSION
from p2pnet.client.session import Session
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.training_rules import RULES
from p2pnet.log.reward_versions import FIRST_RELEASES, split_version, with_version
from p2pnet.v1 import log_pb2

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


async def lower_reward_version(session: Session, job: log_pb2.JobBegin, orchestrator: str) -> bool:
    """Gives a new job version 2 of the rewards if it cannot run with 3. Returns whether it did.

    Both make the same samples of a dataset, so the job's stored data stays valid.
    """
    version, terms = split_version(job.objective.reward)
    if version != 3 or job.done:
        return False
    known = await _reward_versions(session)
    needed = await _needed_scorers(session, job, orchestrator, known)
    if not needed or max(known[peer] for peer in needed) != 2:
        return False
    job.objective.reward = with_version(2, terms)
    logger.warning(
        "this job gets version 2 of the rewards, which also rewards replies that are cut off: for "
        "version 3, update p2pnet on %s to %s", named_peers(needed), FIRST_RELEASES[version],
    )  # fmt: skip
    return True


async def check_reward_version(session: Session, job: log_pb2.JobBegin, orchestrator: str) -> None:
    """Applies `lower_reward_version`, and says how many members cannot score a job's replies.

    Raises:
        UsageError: the job cannot do without them.
    """
    await lower_reward_version(session, job, orchestrator)
    version, _ = split_version(job.objective.reward)
    if version == 1:
        return
    known = await _reward_versions(session)
    needed = await _needed_scorers(session, job, orchestrator, known)
    release = f"p2pnet {FIRST_RELEASES[version]}"
    if (usable := max((known[peer] for peer in needed), default=version)) < version:
        raise UsageError(
            f"the rewards of version {version} need {release}: update it on "
            f"{named_peers(needed)}, or add --reward version:{usable}"
        )
    hosts = [known.get(each.peer_id, version) for each in await session.hosting_member_records()]
    if outdated := [each for each in hosts if each < version]:
        logger.warning(
            "%d of %d machines sit this job out until they run %s, which has its rewards; "
            "--reward version:%d would include them",
            len(outdated), len(hosts), release, min(outdated),
        )  # fmt: skip


async def _reward_versions(session: Session) -> dict[str, int]:
    """The latest version of the rewards that each live member has."""
    live = await session.live_member_records()
    return {each.peer_id: max(1, each.capabilities.reward_version) for each in live}


async def _needed_scorers(
    session: Session, job: log_pb2.JobBegin, orchestrator: str, known: Mapping[str, int]
) -> list[str]:
    """The peers that limit the version of a job's reward: one of them must have it."""
    hosts = [m.peer_id for m in await session.hosting_member_records() if m.peer_id in known]
    # In a community a trusted node must train; in an open swarm, any host.
    trusted = (await session.policy()).trusted
    trainers = [peer for peer in hosts if peer in trusted] if trusted else hosts
    latest = max((known[peer] for peer in trainers), default=REWARD_VERSION)
    if job.validation and orchestrator in known and known[orchestrator] <= latest:
        return [orchestrator]  # it scores the validation data
    return trainers


def named_peers(peers: list[str]) -> str:
    """Names the first few of some peers, for a message."""
    return ", ".join(map(short, sorted(peers)[:NAMED_MAX])) + ", ..." * (len(peers) > NAMED_MAX)
