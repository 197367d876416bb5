"""Lanes: groups of a step's micro-batches that different copies of VNodes compute. Pure.

Gradients are added in order of micro-batches within a lane, and over lanes by a fixed binary tree:

    ((lane 0 + lane 1) + (lane 2 + lane 3)) + lane 4

So a step's result has the same bits however many hosts computed it (DESIGN D13).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TypeVar

from p2pnet.errors import MalformedError
from p2pnet.v1 import pnode_pb2

T = TypeVar("T")
Span = tuple[int, int]  # lanes from the first up to, without, the second
# VNode -> the hosts with a copy of it. The first one stands for the VNode: callers find that one.
Copies = Mapping[str, tuple[str, ...]]


def halves(span: Span) -> tuple[Span, Span]:
    """The two spans whose sums make up that of `span`, which has at least two lanes."""
    first, end = span
    middle = first + (1 << ((end - first - 1).bit_length() - 1))
    return (first, middle), (middle, end)


def is_sum(span: Span, shards: int) -> bool:
    """Whether the tree has a sum of just these lanes."""
    at = (0, shards)
    while at != span:
        if not at[0] <= span[0] < span[1] <= at[1] or at[1] - at[0] == 1:
            return False
        left, right = halves(at)
        at = left if span[1] <= left[1] else right
    return True


def covers(spans: Iterable[Span], span: Span) -> bool:
    """Whether one of the spans has all these lanes."""
    return any(first <= span[0] and span[1] <= end for first, end in spans)


def fold(sums: MutableMapping[Span, T], shards: int, plus: Callable[[T, T], T]) -> None:
    """Replaces sums of neighbouring lanes by the sum of both, as far as the tree has that.

    `plus` may change and return its first argument.
    """
    _fold(sums, (0, shards), plus)


def _fold(sums: MutableMapping[Span, T], span: Span, plus: Callable[[T, T], T]) -> bool:
    """Whether the sum of `span` is there now.

    Not a function inside `fold`: one that calls itself keeps `sums`, and so gradients, in memory
    until the garbage collector runs.
    """
    if span in sums:
        return True
    if span[1] - span[0] == 1:
        return False
    left, right = halves(span)
    # Both, so that each side is folded as far as possible.
    if not _fold(sums, left, plus) & _fold(sums, right, plus):
        return False
    sums[span] = plus(sums.pop(left), sums.pop(right))
    return True


@dataclass(frozen=True)  # no slots: the cached property lives in __dict__
class ReplicaAssignment:
    """Which copy of each VNode computes which lane.

    Attributes:
        lanes: the number of lanes.
        copies: as claimed.
        gone: hosts that have failed since that claim. Others compute their lanes, from
            `from_step` on; `number` counts such changes.
        attempts: by lane, the number of the last change that moved it.
        rows: by lane, which copy computes it; by default all have as many lanes.
        repeats: how often other copies were asked to compute a step again, to check it.
        keeps: copies round differently, so hosts keep the tensors of each step for comparisons.
    """

    shards: int
    copies: Copies
    gone: tuple[str, ...] = ()
    number: int = 0
    from_step: int = 0
    attempts: tuple[int, ...] = ()
    rows: tuple[int, ...] = ()
    repeats: int = 0
    keeps: bool = False

    def __post_init__(self) -> None:
        if not self.attempts:
            object.__setattr__(self, "attempts", (0,) * self.shards)
        if not self.rows:  # by the VNodes with the most copies, so that lanes stay together
            most = max(map(len, self.copies.values()), default=1)
            rows = tuple(shard * most // self.shards for shard in range(self.shards))
            object.__setattr__(self, "rows", rows)

    @cached_property
    def copied(self) -> bool:
        """Whether a VNode has several copies."""
        return any(len(hosts) > 1 for hosts in self.copies.values())

    def workers(self, holds: Callable[[str], int]) -> tuple[str, ...]:
        """The hosts that a step needs, sorted: they compute, or hold something for an optimizer.

        `holds`: whether a VNode has anything to hold.
        """
        found: dict[str, None] = {}
        for vnode in self.copies:
            if holds(vnode):
                found |= dict.fromkeys(self.living(vnode))
            found |= dict.fromkeys(self.host(vnode, shard) for shard in range(self.shards))
        return tuple(sorted(found))

    @cached_property
    def left(self) -> Copies:
        """The copies whose hosts have not failed."""
        return {
            vnode: tuple(host for host in hosts if host not in self.gone)
            for vnode, hosts in self.copies.items()
        }

    @cached_property
    def placement(self) -> Mapping[str, str]:
        """VNode -> the first host that is left."""
        return {vnode: hosts[0] for vnode, hosts in self.left.items() if hosts}

    def living(self, vnode: str) -> tuple[str, ...]:
        """The hosts that have a copy still."""
        return self.left.get(vnode, ())

    def copy(self, vnode: str, number: int) -> str:
        """The host of a copy by its number, as callers know it from the claim; "" if none."""
        host = "".join(self.copies.get(vnode, ())[number : number + 1])
        return "".join(self.living(vnode)[:1]) if host in self.gone else host

    def host(self, vnode: str, shard: int) -> str:
        """The host that computes a lane of a VNode; "" if there is none."""
        return self.responsible_host(vnode, self.rows[shard], shard)

    def responsible_host(self, vnode: str, row: int, number: int) -> str:
        """The host of a VNode's copy in that row; if it is gone, the others take turns by `number`.

        "" if there is none.
        """
        copies = self.copies.get(vnode, ())
        if not copies:
            return ""
        usual = copies[row % len(copies)]
        if usual not in self.gone:
            return usual
        left = self.living(vnode)
        return left[number % len(left)] if left else ""

    def here(self, host: str, shard: int) -> tuple[str, ...]:
        """The VNodes of which a host computes a lane."""
        return tuple(vnode for vnode in self.copies if self.host(vnode, shard) == host)

    def without(self, host: str, from_step: int) -> ReplicaAssignment:
        """The lineup after a host has failed."""
        return self._moved(replace(self, gone=(*self.gone, host)), from_step)

    def with_rows(self, rows: tuple[int, ...], from_step: int) -> ReplicaAssignment:
        """The lineup with other copies for some lanes."""
        return self._moved(replace(self, rows=rows), from_step)

    def repeated(self, from_step: int) -> ReplicaAssignment | None:
        """The lineup in which other copies compute every lane of a step; None if there is none."""
        most = max(map(len, self.copies.values()), default=1)
        for turn in range(1, most):
            rows = tuple((row + turn) % most for row in self.rows)
            after = replace(self._anew(from_step), rows=rows)
            if all(
                after.host(vnode, shard) not in ("", self.host(vnode, shard))
                for vnode in self.copies
                for shard in range(self.shards)
            ):
                return after
        return None

    def keeping(self, from_step: int) -> ReplicaAssignment:
        """The lineup in which the same hosts compute a step again, and keep its tensors."""
        return replace(self._anew(from_step), keeps=True)

    def _anew(self, from_step: int) -> ReplicaAssignment:
        number = self.number + 1
        return replace(
            self,
            number=number,
            from_step=from_step,
            attempts=(number,) * self.shards,
            repeats=self.repeats + 1,
        )

    def _moved(self, after: ReplicaAssignment, from_step: int) -> ReplicaAssignment:
        number = self.number + 1
        attempts = tuple(
            number
            if any(after.host(vnode, shard) != self.host(vnode, shard) for vnode in self.copies)
            else attempt
            for shard, attempt in enumerate(self.attempts)
        )
        return replace(after, number=number, from_step=from_step, attempts=attempts)

    def to_proto(self) -> pnode_pb2.LanesMoved:
        """What has changed since the claim."""
        return pnode_pb2.LanesMoved(
            number=self.number,
            from_step=self.from_step,
            gone=self.gone,
            attempts=self.attempts,
            rows=self.rows,
            repeats=self.repeats,
            keeps=self.keeps,
        )

    def after(self, moved: pnode_pb2.LanesMoved) -> ReplicaAssignment:
        """The lineup with those changes since the claim; raises MalformedError."""
        if not len(moved.attempts) == len(moved.rows) == self.shards:
            raise MalformedError(f"{len(moved.attempts)} lanes were moved, of {self.shards}")
        return replace(
            self,
            gone=tuple(moved.gone),
            number=moved.number,
            from_step=moved.from_step,
            attempts=tuple(moved.attempts),
            rows=tuple(moved.rows),
            repeats=moved.repeats,
            keeps=moved.keeps,
        )


def copies_of(placement: Mapping[str, str], standbys: Mapping[str, Sequence[str]]) -> Copies:
    """The copies of a claim, which names the hosts of the first ones apart."""
    return {vnode: (host, *standbys.get(vnode, ())) for vnode, host in placement.items()}


def others(copies: Copies) -> Copies:
    """All but the first copies."""
    return {vnode: hosts[1:] for vnode, hosts in copies.items()}
