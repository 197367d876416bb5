"""Data parallelism: a step's micro-batches are divided into shards, which replicas compute.

Gradients are added in micro-batch order within a shard, and across shards by a fixed binary tree:

    ((shard 0 + shard 1) + (shard 2 + shard 3)) + shard 4

A step's result is therefore bit-identical for any number of hosts (architecture.md, D13). Specs and
the wire call shards `lanes`. Sans-I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TypeVar

from p2pnet.errors import MalformedError
from p2pnet.v1 import pnode_pb2

T = TypeVar("T")
Span = tuple[int, int]  # a half-open range of shards
# VNode -> the hosts of its replicas. The first is the primary, which lookups return.
Replicas = Mapping[str, tuple[str, ...]]


def halves(span: Span) -> tuple[Span, Span]:
    """The two children of `span` in the reduction tree; it must have at least two shards."""
    first, end = span
    middle = first + (1 << ((end - first - 1).bit_length() - 1))
    return (first, middle), (middle, end)


def is_sum(span: Span, shards: int) -> bool:
    """Whether `span` is a node of the reduction tree."""
    at = (0, shards)
    while at != span:
        if not at[0] <= span[0] < span[1] <= at[1] or at[1] - at[0] == 1:
            return False
        left, right = halves(at)
        at = left if span[1] <= left[1] else right
    return True


def covers(spans: Iterable[Span], span: Span) -> bool:
    """Whether one of `spans` contains all shards of `span`."""
    return any(first <= span[0] and span[1] <= end for first, end in spans)


def fold(sums: MutableMapping[Span, T], shards: int, plus: Callable[[T, T], T]) -> None:
    """Merges sibling partial sums in place, as far up the reduction tree as possible.

    `plus` may modify and return its first argument.
    """
    _fold(sums, (0, shards), plus)


def _fold(sums: MutableMapping[Span, T], span: Span, plus: Callable[[T, T], T]) -> bool:
    """Merges below `span`; returns whether its sum is now available.

    This is not nested in `fold`, because a recursive closure would keep `sums`, and so the
    gradients, alive until the garbage collector runs.
    """
    if span in sums:
        return True
    if span[1] - span[0] == 1:
        return False
    left, right = halves(span)
    # No short circuit, so that each side is merged as far as possible.
    if not _fold(sums, left, plus) & _fold(sums, right, plus):
        return False
    sums[span] = plus(sums.pop(left), sums.pop(right))
    return True


@dataclass(frozen=True)  # no slots: the cached property lives in __dict__
class ReplicaAssignment:
    """Which replica of each VNode computes which data-parallel shard.

    Attributes:
        shards: the number of shards.
        replicas: the hosts of each VNode, as in the claim.
        gone: hosts that have failed since that claim. Others compute their shards from
            `from_step` on; `number` counts such changes.
        attempts: for each shard, the number of the last change that moved it.
        rows: for each shard, the index of the replica that computes it; evenly spread by default.
        repeats: how often other replicas were asked to recompute a step, for verification.
        keeps: replicas round differently, so hosts keep each step's tensors for comparison.
    """

    shards: int
    replicas: Replicas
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
        if not self.rows:  # follow the most replicated VNodes, so that shards stay together
            most = max(map(len, self.replicas.values()), default=1)
            rows = tuple(shard * most // self.shards for shard in range(self.shards))
            object.__setattr__(self, "rows", rows)

    @cached_property
    def copied(self) -> bool:
        """Whether any VNode has several replicas."""
        return any(len(hosts) > 1 for hosts in self.replicas.values())

    def workers(self, holds: Callable[[str], int]) -> tuple[str, ...]:
        """The hosts that a step needs, sorted: those that compute a shard or apply gradients.

        `holds` returns whether a VNode holds anything for its optimizer.
        """
        found: dict[str, None] = {}
        for vnode in self.replicas:
            if holds(vnode):
                found |= dict.fromkeys(self.living(vnode))
            found |= dict.fromkeys(self.host(vnode, shard) for shard in range(self.shards))
        return tuple(sorted(found))

    @cached_property
    def left(self) -> Replicas:
        """The replicas whose hosts have not failed."""
        return {
            vnode: tuple(host for host in hosts if host not in self.gone)
            for vnode, hosts in self.replicas.items()
        }

    @cached_property
    def placement(self) -> Mapping[str, str]:
        """The first surviving host of each VNode."""
        return {vnode: hosts[0] for vnode, hosts in self.left.items() if hosts}

    def living(self, vnode: str) -> tuple[str, ...]:
        """The surviving hosts of a VNode."""
        return self.left.get(vnode, ())

    def copy(self, vnode: str, number: int) -> str:
        """The host of a replica by its index in the claim, or a substitute; "" if there is none."""
        host = "".join(self.replicas.get(vnode, ())[number : number + 1])
        return "".join(self.living(vnode)[:1]) if host in self.gone else host

    def host(self, vnode: str, shard: int) -> str:
        """The host that computes a shard of a VNode; "" if there is none."""
        return self.responsible_host(vnode, self.rows[shard], shard)

    def responsible_host(self, vnode: str, row: int, number: int) -> str:
        """The host of a VNode's replica `row`; "" if there is none.

        If that host has failed, `number` picks one of the survivors, round-robin.
        """
        replicas = self.replicas.get(vnode, ())
        if not replicas:
            return ""
        usual = replicas[row % len(replicas)]
        if usual not in self.gone:
            return usual
        left = self.living(vnode)
        return left[number % len(left)] if left else ""

    def here(self, host: str, shard: int) -> tuple[str, ...]:
        """The VNodes for which a host computes this shard."""
        return tuple(vnode for vnode in self.replicas if self.host(vnode, shard) == host)

    def without(self, host: str, from_step: int) -> ReplicaAssignment:
        """The assignment after a host has failed."""
        return self._moved(replace(self, gone=(*self.gone, host)), from_step)

    def with_rows(self, rows: tuple[int, ...], from_step: int) -> ReplicaAssignment:
        """The assignment with some shards moved to other replicas."""
        return self._moved(replace(self, rows=rows), from_step)

    def repeated(self, from_step: int) -> ReplicaAssignment | None:
        """An assignment in which other replicas recompute every shard; None if there is none."""
        most = max(map(len, self.replicas.values()), default=1)
        for turn in range(1, most):
            rows = tuple((row + turn) % most for row in self.rows)
            after = replace(self._retried(from_step), rows=rows)
            if all(
                after.host(vnode, shard) not in ("", self.host(vnode, shard))
                for vnode in self.replicas
                for shard in range(self.shards)
            ):
                return after
        return None

    def keeping(self, from_step: int) -> ReplicaAssignment:
        """The assignment in which the same hosts recompute a step and keep its tensors."""
        return replace(self._retried(from_step), keeps=True)

    def _retried(self, from_step: int) -> ReplicaAssignment:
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
            if any(after.host(vnode, shard) != self.host(vnode, shard) for vnode in self.replicas)
            else attempt
            for shard, attempt in enumerate(self.attempts)
        )
        return replace(after, number=number, from_step=from_step, attempts=attempts)

    def to_proto(self) -> pnode_pb2.ShardsMoved:
        """The changes since the claim, as a message."""
        return pnode_pb2.ShardsMoved(
            number=self.number,
            from_step=self.from_step,
            gone=self.gone,
            attempts=self.attempts,
            rows=self.rows,
            repeats=self.repeats,
            keeps=self.keeps,
        )

    def after(self, moved: pnode_pb2.ShardsMoved) -> ReplicaAssignment:
        """The assignment with the given changes since the claim; raises MalformedError."""
        if not len(moved.attempts) == len(moved.rows) == self.shards:
            raise MalformedError(f"{len(moved.attempts)} shards were moved, of {self.shards}")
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


def replicas_of(placement: Mapping[str, str], standbys: Mapping[str, Sequence[str]]) -> Replicas:
    """Combines a claim's `placement` (first hosts) and `standbys` (further hosts)."""
    return {vnode: (host, *standbys.get(vnode, ())) for vnode, host in placement.items()}


def others(replicas: Replicas) -> Replicas:
    """The replicas of each VNode except the first."""
    return {vnode: hosts[1:] for vnode, hosts in replicas.items()}
