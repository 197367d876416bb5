"""Checks steps of copies that round differently. Pure (DESIGN D14).

Their digests differ, so hosts keep the tensors of a step until it is applied
(`ReplicaAssignment.keeps`). If a step is drawn, another copy of each VNode gets what its host got,
computes the same, and compares the results within a tolerance
(`p2pnet.features.verification.comparison`). What counts for all copies are the results of whoever
computed a lane first, so copies never drift apart.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from p2pnet.errors import MalformedError
from p2pnet.graph.attestations import result_name, unpack_result
from p2pnet.graph.data_parallel import ReplicaAssignment


@dataclass(frozen=True, slots=True)
class PlannedComparison:
    """One copy repeats what a host has computed of a step.

    Attributes:
        by, host: the copy's host, and the one that is checked.
        lanes: by VNode.
        stated: digests of what the host got and made, by name.
        answers: in the whole batch.
    """

    by: str
    host: str
    shards: Mapping[str, tuple[int, ...]]
    stated: Mapping[str, bytes]
    answers: int


def comparisons(
    assignment: ReplicaAssignment,
    stated: Mapping[str, Mapping[str, bytes]],
    pick: Callable[[Sequence[str]], str],
) -> tuple[PlannedComparison, ...]:
    """Who is to repeat what of a step; nothing if a VNode has no other copy.

    `stated`: by host, what it got and made.
    """
    found: dict[tuple[str, str], dict[str, tuple[int, ...]]] = {}
    for vnode in assignment.copies:
        shards: dict[str, tuple[int, ...]] = {}
        for shard in range(assignment.shards):
            host = assignment.host(vnode, shard)
            shards[host] = (*shards.get(host, ()), shard)
        for host, mine in shards.items():
            others = [it for it in assignment.living(vnode) if it != host]
            if not others:
                return ()
            found.setdefault((pick(others), host), {})[vnode] = mine
    answers = _answers(assignment, stated)
    return tuple(
        PlannedComparison(by, host, vnodes, stated[host], answers)
        for (by, host), vnodes in found.items()
    )


def _answers(assignment: ReplicaAssignment, stated: Mapping[str, Mapping[str, bytes]]) -> int:
    total = 0
    for said in stated.values():
        for shard in range(assignment.shards):
            if result_name(shard) in said:
                try:
                    total += unpack_result(said[result_name(shard)])[2]
                except MalformedError:  # its host is found out by the loss
                    continue
    return total
