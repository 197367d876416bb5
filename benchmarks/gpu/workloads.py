"""The training jobs that p2pnet and its peers are timed on."""

from __future__ import annotations

from dataclasses import dataclass, replace

from benchmarks.gpu.conversations import LONG, SHORT, Conversation, Lengths, conversations
from benchmarks.gpu.shapes import TINY

RANK, BATCH = 16, 16
ROWS = 1024


@dataclass(frozen=True)
class Workload:
    """A model's shape, and the conversations that it is trained on."""

    name: str
    shape: str
    lengths: Lengths

    def rows(self) -> list[Conversation]:
        """The same ones in every process."""
        return conversations(ROWS, self.lengths)

    def tiny(self) -> Workload:
        """Its stand-in for a CPU."""
        return replace(self, shape=TINY, lengths=SHORT)


WORKLOADS = {
    each.name: each
    for each in (
        Workload("1.7b", "1.7b", LONG),
        Workload("short", "1.7b", SHORT),
        Workload("8b", "8b", LONG),
        Workload("4b", "4b", LONG),
    )
}


@dataclass(frozen=True)
class Case:
    """One of p2pnet's timed jobs.

    Attributes:
        epochs: enough for about two minutes on an H200. Rounds are longer in a longer job.
        weights: as in `p2pnet import --weights`.
        has_triton: otherwise the node cannot import Triton.
    """

    name: str
    workload: Workload
    epochs: int
    weights: str = "bfloat16"
    has_triton: bool = True


CASES = (
    Case("1.7b", WORKLOADS["1.7b"], epochs=12),
    Case("8b", WORKLOADS["8b"], epochs=4),
    Case("8b-int4", WORKLOADS["8b"], epochs=4, weights="int4"),
    Case("short", WORKLOADS["short"], epochs=80),
    Case("4b", WORKLOADS["4b"], epochs=6),
    Case("1.7b-plain", WORKLOADS["1.7b"], epochs=6, has_triton=False),
)
