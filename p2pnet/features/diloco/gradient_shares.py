"""Divides the batch of a round of one step, so that its trainers finish together. Sans-I/O."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from dataclasses import replace

from p2pnet.features.diloco.assignments import Assignment, ranges_of


def divide_by_tokens(
    lengths: Mapping[int, float],
    speeds: Mapping[str, float],
    samples_max: int,
    backlogs: Mapping[str, float],
) -> dict[str, Assignment]:
    """Gives each sample, the longest first, to the peer that would then finish soonest.

    That is Graham's LPT rule. A peer that would only delay the round gets nothing.

    Args:
        lengths: the tokens of each sample, by its position.
        speeds: in any unit, all above 0.
        samples_max: for one peer. Samples beyond that are left for a later round.
        backlogs: the work that peers must finish first, in samples of the usual length.
    """
    usual = statistics.fmean(lengths.values())
    taken: dict[str, list[int]] = {peer: [] for peer in speeds}
    tokens = dict.fromkeys(speeds, 0.0)
    for position in sorted(lengths, key=lambda position: -lengths[position]):
        ends = {
            peer: (backlogs.get(peer, 0) * usual + tokens[peer] + lengths[position]) / speeds[peer]
            for peer in speeds
            if len(taken[peer]) < samples_max
        }
        if ends:
            soonest = min(ends, key=ends.__getitem__)
            taken[soonest].append(position)
            tokens[soonest] += lengths[position]

    return {
        peer: replace(
            Assignment.of(ranges_of(sorted(positions)), steps=1, span=1),
            is_gradient=True,
            length=tokens[peer] / len(positions) / usual,
        )
        for peer, positions in taken.items()
        if positions
    }
