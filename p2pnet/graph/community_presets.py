"""What a community presets for the networks that its governors submit. Sans-I/O.

An option that contradicts a preset is refused, and never ignored.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace

from p2pnet.errors import UsageError
from p2pnet.graph.adapters import Adaptation
from p2pnet.graph.catalogue.components import neighbour_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.draft import ROUND_STEPS
from p2pnet.records.access import USES, Access
from p2pnet.records.charter import access_of
from p2pnet.records.community import Community
from p2pnet.records.manifest import Terms

logger = logging.getLogger(__name__)


def check_found(community: Community) -> None:
    """Raises UsageError until the community's charter is known."""
    if community.charter is None:
        raise UsageError(
            f"the charter of the community {community.community_id} has not been found yet: try "
            "again when this node has reached one of its members"
        )


def check_submitter(community: Community, peer_id: str) -> None:
    """Raises UsageError unless this key is a governor's."""
    check_found(community)
    if peer_id not in community.governors:
        raise UsageError(
            f"only the governors of {community.name} may submit networks to it, and you are not "
            "one: ask a governor, or start a swarm of your own with another --data-dir"
        )


def check_charter(community: Community, charter_id: str) -> None:
    """Raises UsageError if another charter than the community's is to govern a network."""
    current = "" if community.charter is None else community.charter.service_id
    if charter_id not in ("", community.community_id, current):
        raise UsageError(
            f"the networks of {community.name} are governed by its own charter: leave out --charter"
        )


def charter_access(community: Community) -> Access:
    """Who may train, run and export the community's networks."""
    charter = None if community.charter is None else community.charter.charter
    return Access() if charter is None else access_of(charter)


def check_access(community: Community, given: Mapping[str, object]) -> None:
    """Raises UsageError if access lists, in a spec's format, are not the charter's."""
    decided = charter_access(community)
    wanted = decided.changed(given)
    for use in USES:
        if getattr(wanted, use) != getattr(decided, use):
            raise UsageError(
                f"the charter of {community.name} decides who may {use} ({getattr(decided, use)}): "
                f"leave out --{use} and the spec's `access`, or change it with `p2pnet propose "
                f"--{use}`"
            )


def check_round_check(community: Community, check: str) -> None:
    """Raises UsageError if `check` is given for training in rounds, and is not the charter's."""
    if check not in ("", community.terms.check):
        raise UsageError(
            f"the charter of {community.name} decides how rounds are verified "
            f"({community.terms.check}): leave out `check`, or change it with `p2pnet propose "
            "--check`"
        )


def as_verified(community: Community | None, graph: CompiledGraph) -> CompiledGraph:
    """The graph with the verification that applies: for rounds in a community, the charter's."""
    if community is None or not graph.rounds:
        return graph
    return replace(graph, round_check=community.terms.check)


def preset_adaptation(
    community: Community | None, base: CompiledGraph, adaptation: Adaptation
) -> Adaptation:
    """In a community an adapter trains in rounds, unless `rounds` or `replicas` are given.

    Raises:
        UsageError: its `check` contradicts the charter.
    """
    if community is None:
        return adaptation
    is_open = adaptation.rounds is None and not (adaptation.replicas or base.rounds)
    if is_open and len(base.inputs) == 1:
        adaptation = replace(adaptation, rounds=ROUND_STEPS)
    if adaptation.rounds or base.rounds:
        check_round_check(community, adaptation.check)
    return adaptation


def report_rounds(community: Community, graph: CompiledGraph, otherwise: str) -> None:
    """Tells the user that a new network trains in rounds, and the option that prevents it."""
    length = "" if graph.plans_steps else f" of {graph.rounds} steps"
    logger.warning(
        "%s trains in rounds%s, so that the volunteers of %s take part; with %s only "
        "trusted nodes would train it", graph.name, length, community.name, otherwise,
    )  # fmt: skip


def preset_graph(community: Community, graph: CompiledGraph) -> CompiledGraph:
    """The graph with the charter's access lists. Raises UsageError if it cannot be submitted."""
    if graph.name == community.name:
        raise UsageError(
            f"{graph.name!r} is the community's name, and means its latest release: use another "
            "name (--name, in Python `name=`)"
        )
    for node in graph.nodes:
        if system := neighbour_of(node.type):
            raise UsageError(
                f"{node.id} would send its inputs to a {system} server, which {community.name} "
                "does not trust: leave out that layer"
            )
    access = charter_access(community)
    return replace(graph, may_train=access.train, may_infer=access.infer, may_export=access.export)


def preset_terms(community: Community, terms: Terms, orchestrator: str, state_url: str) -> Terms:
    """The terms with the community's trusted nodes. Raises UsageError if an option names others."""
    name, trusted = community.name, community.trusted
    if terms.allow and set(terms.allow) != set(trusted):
        raise UsageError(
            f"the networks of {name} are orchestrated by all its trusted nodes, and only by them: "
            "leave out --allow"
        )
    if orchestrator and orchestrator not in trusted:
        raise UsageError(
            f"{orchestrator} is not a trusted node of {name}: leave out --orchestrator, or name "
            "one that `p2pnet charter show` lists"
        )
    if state_url:
        raise UsageError(
            f"the networks of {name} keep their logs and states on its trusted nodes, not in "
            f"{state_url}: `p2pnet export` makes a copy elsewhere"
        )
    generation = community.terms.generation
    return replace(terms, allow=trusted, community=community.community_id, generation=generation)
