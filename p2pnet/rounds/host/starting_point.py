"""The starting point of a round, as a worker has loaded it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from p2pnet.base import keys
from p2pnet.rounds import rounds
from p2pnet.rounds.algorithm.inner_loop import RoundStart
from p2pnet.rounds.algorithm.outer_optimizer import OuterOptimizer
from p2pnet.v1 import common_pb2, log_pb2
from p2pnet.vnode.hosting.hosted_network import HostedNetwork


@dataclass(frozen=True, slots=True)
class StartingPoint:
    """A round's starting point. `rounds.start_digest_of` explains `refs`, `statements`, `digest`.

    Attributes:
        refs: the states of all VNodes. If only the weights are known, those of an earlier commit.
    """

    net: HostedNetwork
    start: RoundStart
    job: log_pb2.JobBegin
    refs: Mapping[str, common_pb2.BlobRef]
    statements: tuple[common_pb2.Signed, ...]
    digest: bytes

    def next_point(self, step: int, states: Mapping[str, bytes]) -> StartingPoint:
        """Predicts the next round's starting point, if the terms stay. Hashes all states."""
        made = {
            vnode: common_pb2.BlobRef(digest=keys.sha256(data)) for vnode, data in states.items()
        }
        following = self.with_refs(step, made)
        return following.at(step, following.digest, states)

    def with_refs(self, step: int, made: Mapping[str, common_pb2.BlobRef]) -> StartingPoint:
        """Like `next_base`, for states that are stored instead of in memory."""
        refs = {**self.refs, **made}
        digest = rounds.start_digest_of(step, refs, self.statements)
        return replace(self.at(step, digest, {}), refs=refs)

    def outer_optimizer(self, step: int, *, is_gradient: bool) -> OuterOptimizer:
        """The optimizer of the round from here to a step; for `is_gradient` see `Assignment`."""
        start = self.start
        terms = start.terms if is_gradient else None
        job_after, job_steps = int(self.job.after_step), int(self.job.steps)
        return OuterOptimizer(start.graph, start.step, step, job_after, terms, job_steps=job_steps)

    def at(self, step: int, digest: bytes, states: Mapping[str, bytes]) -> StartingPoint:
        """Another starting point of the same job."""
        return replace(self, start=replace(self.start, step=step, states=states), digest=digest)
