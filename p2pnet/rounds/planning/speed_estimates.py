"""Estimates the speeds of machines, including those that have not been timed yet. Sans-I/O.

What a machine advertises counts only in comparison with the fastest trusted node, and can only
lower that machine's share.
"""

from __future__ import annotations

import statistics

from p2pnet.rounds.planning.community_view import Machine, Machines
from p2pnet.rounds.planning.trainer_slots import FAST_SHARE, capped

CORRECTION_MAX = 4.0  # of an observed speed, by what its machine claims


def fastest_trusted(machines: Machines) -> str:
    """The fastest trusted node among machines that include one."""
    trusted = (peer for peer, each in machines.items() if each.is_trusted)
    return max(trusted, key=lambda peer: (machines[peer].assumed_speed, machines[peer].gflops))


def assumed(machines: Machines) -> dict[str, float]:
    """Their samples per second; 0 for those that have never been timed."""
    return {peer: each.assumed_speed for peer, each in machines.items()}


def expected(machines: Machines) -> dict[str, float]:
    """Like `assumed`, but an unknown speed is the median, or less if advertised so."""
    return _with_unknown(machines, assumed(machines))


def in_steps_of(step_s: float, machines: Machines) -> dict[str, float]:
    """Like `expected`, if each machine gets the batch for which it needs so long.

    A small batch is slower per sample. Without this correction, a machine that once had a small
    share would seem slow, and keep getting one.
    """
    speeds = expected(machines)
    for peer, each in machines.items():
        if each.step_cost and each.claimed_speed and not each.guessed_speed:
            speeds[peer] *= min(CORRECTION_MAX, each.step_cost.speed(step_s) / each.claimed_speed)
    return speeds


def assumed_or_slow(machines: Machines) -> dict[str, float]:
    """Like `assumed`, but an untimed machine that advertises to be far slower is believed."""
    speeds, trusted = assumed(machines), machines[fastest_trusted(machines)]
    for peer, each in machines.items():
        if not speeds[peer] and (share := advertised_share(each, trusted)) < FAST_SHARE:
            speeds[peer] = share * trusted.assumed_speed
    return speeds


def trusted_lead(machines: Machines) -> float:
    """How many times as fast as the average trainer the fastest trusted node is; at least 1.

    Observed speeds include transfers, which make up most of a short round, and which the cost model
    already counts as overhead. So this uses claimed speeds where they are higher. A false claim can
    only keep the trusted node from training alone.
    """
    known = {peer: max(each.assumed_speed, each.claimed_speed) for peer, each in machines.items()}
    speeds = _with_unknown(machines, known)
    average = statistics.fmean(capped(speeds).values())
    return max(1.0, speeds[fastest_trusted(machines)] / average)


def advertised_share(machine: Machine, trusted: Machine) -> float:
    """A machine's advertised speed as a share of a trusted node's; 1 if it is more, or unknown."""
    return min(1.0, machine.gflops / trusted.gflops) if machine.gflops and trusted.gflops else 1.0


def _with_unknown(machines: Machines, known: dict[str, float]) -> dict[str, float]:
    trusted = fastest_trusted(machines)
    median = statistics.median([speed for speed in known.values() if speed] or [1.0])
    fastest = known[trusted] or median
    return {
        peer: speed or min(median, fastest * advertised_share(machines[peer], machines[trusted]))
        for peer, speed in known.items()
    }
