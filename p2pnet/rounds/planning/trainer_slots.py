"""How many machines train in a round, which of them can, and each one's share. Sans-I/O."""

from __future__ import annotations

import math
import random
import statistics
from collections.abc import Container, Mapping, Sequence

from p2pnet.rounds.algorithm.assignments import TRAINERS_MAX

SHARE_MAX = 2.0  # times the median
ROTATED = 1 / 8  # this share of the prefetching peers is replaced in each round
FAST_SHARE = 1 / 4  # of the fastest trusted node's speed, from which a machine counts as fast
FAST_GAIN_MIN = 1.25  # the speed-up that justifies drawing verifiers among fewer machines


def draw_prefetching(
    before: Sequence[str], candidates: Sequence[str], count: int, rng: random.Random
) -> list[str]:
    """Draws the peers that fetch every round's delta, and among which the trainers are drawn.

    Most stay, since a new one must fetch all weights; some make room, so that all get their turn.
    """
    present = frozenset(candidates)
    kept = [peer for peer in before if peer in present]
    others = sorted(present.difference(kept))
    leaving = min(len(others), math.ceil(count * ROTATED))
    kept = rng.sample(kept, min(len(kept), count - leaving))
    return [*kept, *rng.sample(others, min(len(others), count - len(kept)))]


def average_trainers(trusted: int, volunteers: int, replays: float) -> float:
    """How many machines train on average, if each volunteer's update has this many replays.

    Verifiers are drawn among all other machines, so trusted nodes have their share of the replays.
    A machine trains whenever it does not replay. So a volunteer trains for the share t of its time
    for which t = 1 - chance * (volunteers - 1) * t.
    """
    others = max(1, trusted + volunteers - 1)
    chance = min(replays, others) / others  # that a given machine replays a given update
    training = volunteers / (1 + chance * max(0, volunteers - 1))
    return training + trusted * max(0.0, 1 - chance * training)


def throughput(speeds: Mapping[str, float], trusted: Container[str], replays: float) -> float:
    """The samples per second that these machines train together; see `average_trainers`."""
    count = sum(peer in trusted for peer in speeds)
    trainers = min(TRAINERS_MAX, average_trainers(count, len(speeds) - count, replays))
    return trainers * statistics.fmean(capped(speeds).values())


def fast_machines(
    assumed: Mapping[str, float],
    advertised: Mapping[str, float],
    trusted: Container[str],
    replays: float,
) -> tuple[list[str], list[str]]:
    """The trainers and the verifiers, if a few fast machines outrun all together; else empty.

    Among slow machines, a fast one's share is `capped`, or they could not verify it in time. Fast
    is measured against a trusted node, so one is always among the verifiers. What a machine
    advertises only lets it train, and so be timed.
    """
    fastest_trusted = max(assumed, key=lambda peer: assumed[peer] * (peer in trusted), default="")
    if fastest_trusted not in trusted or not assumed[fastest_trusted]:
        return [], []
    fast, said_fast = (
        [peer for peer in assumed if speeds[peer] >= FAST_SHARE * speeds[fastest_trusted]]
        for speeds in (assumed, advertised)
    )
    if 2 * len(said_fast) > len(assumed):
        return [], []  # most have similar processors, and differ by their links
    alone = throughput({peer: assumed[peer] for peer in fast}, trusted, replays)
    if alone < FAST_GAIN_MIN * throughput(assumed, trusted, replays):
        return [], []
    return list(dict.fromkeys((*fast, *said_fast))), fast


def capped(speeds: Mapping[str, float]) -> dict[str, float]:
    """The speeds by which a round's samples are divided. An unknown one, 0, is the median."""
    usual = statistics.median([speed for speed in speeds.values() if speed] or [1.0])
    rates = {peer: speed or usual for peer, speed in speeds.items()}
    most = SHARE_MAX * statistics.median(rates.values())
    return {peer: min(rate, most) for peer, rate in rates.items()}
