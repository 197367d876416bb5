"""A community among strangers, a third of whom collude, while its trusted nodes die."""

from __future__ import annotations

from collections.abc import Mapping

from p2pnet.errors import UsageError
from p2pnet.sim.scenario import Report, Scenario
from p2pnet.testing.environment.world import World


def _run(report: Report, options: Mapping[str, float]) -> None:
    # Imported here because it loads gRPC and torch, which other scenarios do not need.
    from p2pnet.sim.community.colluders import Tactic
    from p2pnet.sim.community.story import Story
    from p2pnet.sim.community.swarm import TRUSTED_NODES

    if not 0 <= options["colluders"] <= 0.5:
        raise UsageError("colluders is a share of the untrusted nodes, from 0 to 0.5")
    if options["verifiers"] not in (1, 2, 3):
        raise UsageError("verifiers is 1, 2 or 3")
    if options["sampled"] not in (0, 1):
        raise UsageError("sampled is 0 or 1")
    if not 1 <= options["steps"] <= 10:
        raise UsageError("steps is the count of a round's inner steps, from 1 to 10")
    if options["rounds"] < 1 or not 0 <= options["sybils"] <= 100:
        raise UsageError("rounds is a count from 1 on, and sybils one from 0 to 100")
    if not 1 <= options["first_tactic"] <= options["last_tactic"] <= len(Tactic):
        raise UsageError(f"first_tactic and last_tactic are numbers from 1 to {len(Tactic)}")
    world = World(report.seed)
    Story(world, report.nodes - TRUSTED_NODES, options).play(report)
    report.trace = world.trace


SCENARIO = Scenario(
    "community",
    "A community: strangers collude, and three of five trusted nodes die",
    _run,
    nodes=205,
    nodes_min=15,
    nodes_max=1000,
    options={
        "colluders": 1 / 3,  # of the untrusted nodes
        "first_tactic": 1.0,  # the colluders take these in turn: see `Tactic`
        "last_tactic": 15.0,
        "verifiers": 1.0,
        "sampled": 0.0,  # 1: the charter has `check: auto`
        "sybils": 20.0,  # around each DHT key
        "steps": 2.0,  # of a round; with 1, a language model trains, and peers return gradients
        "rounds": 20.0,  # before the deaths, between them, and after the revival
    },
)
