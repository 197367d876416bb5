"""What a community presets for the networks that its governors submit. Sans-I/O.

An option that contradicts a preset is refused, and never ignored.
"""

from __future__ import annotations

import logging
from dataclasses import replace

from p2pnet.errors import UsageError
from p2pnet.graph.adapters import Adaptation
from p2pnet.graph.catalogue.components import neighbour_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import OFF, ROUND_STEPS
from p2pnet.graph.swarm_defaults import default_check
from p2pnet.records.policy import Policy

logger = logging.getLogger(__name__)


def as_verified(policy: Policy, graph: CompiledGraph) -> CompiledGraph:
    """The graph with the verification that applies: for rounds in a community, the charter's."""
    is_fixed = graph.rounds and policy.round_check
    return replace(graph, round_check=policy.round_check) if is_fixed else graph


def preset_adaptation(policy: Policy, base: CompiledGraph, adaptation: Adaptation) -> Adaptation:
    """In a community an adapter trains in rounds, unless `rounds` or `replicas` are given.

    In a swarm it gets the default `check`, unless it or its base has one.

    Raises:
        UsageError: its `check` contradicts the charter.
    """
    if not policy.community_id:
        is_open = not adaptation.check and base.check_mode == OFF
        return replace(adaptation, check=default_check(policy)) if is_open else adaptation
    is_open = adaptation.rounds is None and not (adaptation.replicas or base.rounds)
    if is_open and len(base.inputs) == 1:
        adaptation = replace(adaptation, rounds=ROUND_STEPS)
    if adaptation.rounds or base.rounds:
        policy.check_round_check(adaptation.check)
    return adaptation


def with_planned_steps(
    graph: CompiledGraph, existing: CompiledGraph | None = None
) -> CompiledGraph:
    """For a network whose rounds are preset: the planner chooses their steps, if it is packed.

    A network that exists keeps its setting.
    """
    if graph.rounds and graph.is_packed and (existing is None or existing.plans_steps):
        return replace(graph, plans_steps=True)
    return graph


def report_rounds(policy: Policy, graph: CompiledGraph, otherwise: str) -> None:
    """Tells the user that a new network trains in rounds, and the option that prevents it."""
    length = "" if graph.plans_steps else f" of {graph.rounds} steps"
    logger.warning(
        "%s trains in rounds%s, so that the volunteers of %s take part; with %s only "
        "trusted nodes would train it", graph.name, length, policy.name, otherwise,
    )  # fmt: skip


def preset_graph(policy: Policy, graph: CompiledGraph) -> CompiledGraph:
    """The graph with the policy's access lists. Raises UsageError if it cannot be submitted."""
    if policy.release_named(graph.name):
        raise UsageError(
            f"{graph.name!r} is the community's name, and means its latest release: use another "
            "name (--name, in Python `name=`)"
        )
    for node in graph.nodes:
        if (system := neighbour_of(node.type)) and not policy.allows_external_servers():
            raise UsageError(
                f"{node.id} would send its inputs to a {system} server, which {policy.name} "
                "does not trust: leave out that layer"
            )
    access = graph.access.changed(policy.fixed_access)
    return replace(graph, may_train=access.train, may_infer=access.infer, may_export=access.export)
