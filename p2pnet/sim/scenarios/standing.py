"""The price of a false update in a community, and the cost of verification. Sans-I/O."""

from __future__ import annotations

import math
from collections.abc import Mapping

from p2pnet.errors import UsageError
from p2pnet.graph.settings import ALL, SOME
from p2pnet.sim.community.odds import Rounds
from p2pnet.sim.scenario import Report, Scenario
from p2pnet.testing.environment.world import World

_SHARES = {"a tenth": 1 / 10, "a third": 1 / 3}
_VERIFIERS = (1, 3)


def _run(report: Report, options: Mapping[str, float]) -> None:
    if min(options.values()) < 10:
        raise UsageError("false and rounds are counts, from 10 on")
    world = World(report.seed)
    for check in (ALL, SOME):
        # With `all` few false updates count, but its cost is constant; with `auto` the opposite.
        tries = int(options["false"]) // (1 if check == ALL else 10)
        rounds = int(options["rounds"]) // (10 if check == ALL else 1)
        for verifiers in _VERIFIERS:
            terms = f"{check}, {verifiers} verifier{'s' * (verifiers > 1)}"
            for name, share in _SHARES.items():
                rng = world.rng_of(terms, name)
                counts = Rounds(rng, report.nodes, share, check, verifiers).attack(tries)
                world.note(0, 0, repr(counts).encode())
                report.figures |= {
                    f"{terms}, {name}: identities per false update": counts.lost_per_accepted,
                    f"{terms}, {name}: accepted": f"{counts.accepted:,} of {counts.false:,}",
                }
                if check == ALL:
                    expected = counts.false * share**verifiers
                    bound = expected + 3 * math.sqrt(expected * (1 - share**verifiers))
                    too_many = f"{terms}, {name}: too many false updates count"
                    report.expect(counts.accepted <= math.ceil(bound), too_many)
                    is_paid = counts.lost >= counts.false - counts.accepted
                    report.expect(is_paid, f"{terms}, {name}: a failed attempt costs nothing")
            honest = Rounds(world.rng_of(terms), report.nodes, 0.0, check, verifiers)
            for period in ("at first", "later"):
                counts = honest.work(rounds)
                world.note(0, 0, repr(counts).encode())
                report.figures[f"{terms}: work spent verifying, {period}"] = counts.verifying
    report.trace = world.trace


SCENARIO = Scenario(
    "standing",
    "A community's verification: what it costs, and what a false update costs",
    _run,
    nodes=1000,
    nodes_min=50,
    nodes_max=5000,
    options={
        "false": 100_000.0,  # the false updates that the attacker tries against `all`, per figure
        "rounds": 1000.0,  # of each of two periods of `auto` without an attacker
    },
)
