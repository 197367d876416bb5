"""Lists the parts, and selects among them."""

from __future__ import annotations

from collections.abc import Collection

from benchmarks.gpu import community, conformance, other_jobs, peers, steps, training_speed
from benchmarks.gpu.part import Part, Settings
from benchmarks.gpu.shapes import SMALL, TINY
from benchmarks.gpu.workloads import CASES, WORKLOADS
from p2pnet.base.units import CPU

GROUPS = {
    "community": ("community-gpu", "community-cpu", "other-jobs"),
    "speed": tuple(case.name for case in CASES),
    "steps": tuple(part.name for part in steps.parts_of(is_tiny=False)),
    "peers": tuple(peers.MODULES),
}
# The other parts run the same code, on another device or shape.
TINY_DEFAULT = (
    "conformance",
    "community-cpu",
    "other-jobs",
    "steps-1.7b",
    "memory",
    "loss",
    "1.7b-plain",
    "peers",
)


def select_parts(settings: Settings, only: Collection[str]) -> list[Part]:
    """The parts and groups that `only` names, or all. Timed ones get the card in this order.

    Raises:
        ValueError: a name is unknown.
    """
    only = only or (TINY_DEFAULT if settings.is_tiny else ())
    names = {name for each in only for name in GROUPS.get(each, (each,))}
    # Peers are timed on the workloads of the selected cases; without any, on all.
    workloads = [case.workload for case in CASES if case.name in names] or WORKLOADS.values()
    workloads = [each.tiny() if settings.is_tiny else each for each in dict.fromkeys(workloads)]
    shape = TINY if settings.is_tiny else SMALL
    parts = [
        conformance.PART,
        community.part_of("community-gpu", shape, settings.device),
        community.part_of("community-cpu", shape, CPU),
        other_jobs.part_of("other-jobs", shape),
        *steps.parts_of(is_tiny=settings.is_tiny),
        *(training_speed.part_of(case, is_tiny=settings.is_tiny) for case in CASES),
        *(peers.part_of(peer, workloads) for peer in peers.MODULES),
    ]
    known = [part.name for part in parts]
    if unknown := names.difference(known):
        raise ValueError(f"no part is named {min(unknown)}: choose among {[*known, *GROUPS]}")
    return [part for part in parts if not names or part.name in names]
