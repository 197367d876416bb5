"""Divides the samples of a round among its trainers. Sans-I/O."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping

from p2pnet.rounds.algorithm.assignments import (
    RANGES_MAX,
    TRAINERS_MAX,
    Positions,
    count,
    first,
    ranges_of,
    without,
)

BATCH_FACTOR_MAX = 2  # a fast peer's batch, relative to the job's batch size

Speeds = Mapping[str, float]  # of the peers that can train now; 0 means unknown


def batch_sizes(batch_size: float, speeds: Speeds, most: int = TRAINERS_MAX) -> dict[str, float]:
    """The samples per step of the `most` fastest peers, if the median peer has `batch_size`."""
    usual = statistics.median([speed for speed in speeds.values() if speed > 0] or [1.0])
    factors = {peer: min(BATCH_FACTOR_MAX, (speeds[peer] or usual) / usual) for peer in speeds}
    fastest = sorted(sorted(factors), key=lambda peer: -factors[peer])[:most]
    return {peer: batch_size * factors[peer] for peer in fastest}


def divide_batch(
    batch_size: int, speeds: Speeds, smallest: int = 1, most: int = TRAINERS_MAX
) -> dict[str, int]:
    """Divides a step's samples among peers in proportion to their speeds.

    Args:
        speeds: in any unit. 0 means unknown, and counts as the median.
        smallest: the fewest samples that the network takes. If the batch is too small for all
            peers, the fastest ones take part.
    """
    known = [speed for speed in speeds.values() if speed > 0]
    usual = statistics.median(known) if known else 1.0
    rates = {peer: speeds[peer] or usual for peer in sorted(speeds)}
    slots = min(most, max(1, batch_size // smallest))
    chosen = sorted(rates, key=lambda peer: -rates[peer])[:slots]
    total = math.fsum(rates[peer] for peer in chosen)
    exact = {peer: batch_size * rates[peer] / total for peer in sorted(chosen)}
    found = {peer: max(smallest, int(share)) for peer, share in exact.items()}
    left = batch_size - sum(found.values())
    for peer in sorted(exact, key=lambda peer: found[peer] - exact[peer])[: max(0, left)]:
        found[peer] += 1
    return found


def after_backlogs(samples: int, speeds: Speeds, backlogs: Mapping[str, float]) -> dict[str, float]:
    """The shares of some samples with which all peers finish at once (water-filling).

    A peer that is busy for longer gets none. For `speeds` and `backlogs`, see `divide_by_tokens`.
    """
    work = samples + math.fsum(backlogs.get(peer, 0.0) for peer in speeds)
    level = work / math.fsum(speeds.values())
    shares = {peer: level * speed - backlogs.get(peer, 0.0) for peer, speed in speeds.items()}
    free = {peer: speeds[peer] for peer, share in shares.items() if share > 0}
    return shares if len(free) == len(speeds) else after_backlogs(samples, free, backlogs)


def divide_by_count(
    free: Positions, shares: Mapping[str, int], before: Mapping[str, Positions]
) -> dict[str, Positions]:
    """Gives each peer its number of samples, as far as there are any.

    A peer first continues with the rest of what it was assigned `before`, whose shards it has.
    """
    taken: dict[str, Positions] = dict.fromkeys(shares, ())
    for peer in filter(before.__contains__, shares):
        rest = without(free, without(free, before[peer]))
        taken[peer] = first(rest, shares[peer])
        free = without(free, taken[peer])
    for peer, own in taken.items():
        taken[peer] = (*own, *first(free, shares[peer] - count(own)))[:RANGES_MAX]
        free = without(free, taken[peer])
    return {peer: positions for peer, positions in taken.items() if positions}


def divide_by_tokens(
    lengths: Mapping[int, float],
    speeds: Mapping[str, float],
    samples_max: int,
    backlogs: Mapping[str, float],
) -> dict[str, Positions]:
    """Gives each sample, the longest first, to the peer that would then finish soonest.

    That is Graham's LPT rule. A peer that would only delay the round gets nothing.

    Args:
        lengths: of each sample by its position, relative to the usual one.
        speeds: in any unit, all above 0.
        samples_max: for one peer. Samples beyond that are left for a later round.
        backlogs: the work that peers must finish first, in samples of the usual length.
    """
    taken: dict[str, list[int]] = {peer: [] for peer in speeds}
    loads = dict.fromkeys(speeds, 0.0)
    for position in sorted(lengths, key=lambda position: -lengths[position]):
        ends = {
            peer: (backlogs.get(peer, 0) + loads[peer] + lengths[position]) / speeds[peer]
            for peer in speeds
            if len(taken[peer]) < samples_max
        }
        if ends:
            soonest = min(ends, key=ends.__getitem__)
            taken[soonest].append(position)
            loads[soonest] += lengths[position]
    return {peer: ranges_of(sorted(positions)) for peer, positions in taken.items() if positions}
