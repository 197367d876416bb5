"""Divides the samples of a round among its trainers. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping

from p2pnet.features.diloco.algorithm.assignments import (
    RANGES_MAX,
    Positions,
    count,
    first,
    ranges_of,
    without,
)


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
