"""Tracks each data-parallel shard through each pipeline stage on this host. Sans-I/O.

Each stage processes a shard's micro-batches strictly in sequence, numbered through all steps.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from p2pnet.graph.stages import Stage
from p2pnet.vnode.training import step_events as m


@dataclass(slots=True)
class Inbox:
    """The tensors received over one edge, by number. Digests are kept until the step is applied."""

    payloads: dict[int, object] = field(default_factory=dict)
    digests: dict[int, bytes] = field(default_factory=dict)

    def put(self, number: int, payload: object, digest: bytes) -> bool:
        """Stores a payload; a duplicate is ignored. Returns False if it differs from the first."""
        if number in self.digests:
            return digest in (b"", self.digests[number]) or not self.digests[number]
        self.digests[number] = digest
        self.payloads[number] = payload
        return True


@dataclass(slots=True)
class ShardProgress:
    """The progress of one shard through one stage: how many micro-batches have reached each phase.

    The phases, in order: forward begun, done and sent; backward begun and done.
    """

    shard: int
    index: int  # of the stage
    stage: Stage
    into: Sequence[Inbox]  # one per input edge
    back: Sequence[Inbox]  # one per output edge that returns a gradient
    begun: int
    forwarded: int
    sent: int
    turned: int  # backward begun
    backwarded: int

    @property
    def inboxes(self) -> tuple[Inbox, ...]:
        return *self.into, *self.back


class PipelineProgress:
    """The progress of all local stages, ordered by shard and stage.

    Attributes:
        in_shard: the number of micro-batches per shard and step.
        attempts: how often each shard has restarted.
    """

    def __init__(self, micro_batches: int, shards: int) -> None:
        self.in_shard = micro_batches // shards
        self.attempts = [0] * shards
        self._lines: dict[tuple[int, int], ShardProgress] = {}  # by shard and stage
        # By shard, and by the kind, receiver, sender and slot of the arriving tensor.
        self._inboxes: dict[
            tuple[int, type[m.Arrival], str, str, int], tuple[ShardProgress, Inbox]
        ] = {}

    def __iter__(self) -> Iterator[ShardProgress]:
        return iter(self._lines.values())

    def __len__(self) -> int:
        return len(self._lines)

    def start(
        self, shard: int, stages: Sequence[Stage], here: Iterable[int], after_step: int
    ) -> None:
        """Starts a shard after a step. `here` are the stages that this host computes for it."""
        self._lines = {at: line for at, line in self._lines.items() if at[0] != shard}
        self._inboxes = {at: to for at, to in self._inboxes.items() if at[0] != shard}
        for index in here:
            stage, first = stages[index], after_step * self.in_shard
            into, back = [Inbox() for _ in stage.inputs], [Inbox() for _ in stage.gradients_wanted]
            line = ShardProgress(shard, index, stage, into, back, *([first] * 5))
            self._lines[shard, index] = line
            for edge, inbox in zip(stage.inputs, into, strict=True):
                place = shard, m.ActivationArrived, edge.node, edge.source, edge.slot
                self._inboxes[place] = line, inbox
            for out, inbox in zip(stage.gradients_wanted, back, strict=True):
                origin = shard, m.GradientArrived, out.node, out.consumer, out.slot
                self._inboxes[origin] = line, inbox
        self._lines = dict(sorted(self._lines.items()))

    def skip_step(self) -> None:
        """Counts a step in which no stage computes."""
        for line in self:
            line.begun += self.in_shard
            line.forwarded += self.in_shard
            line.sent += self.in_shard  # some of the previous step may still be in transit
            line.turned += self.in_shard
            line.backwarded += self.in_shard

    def forget(self, step: int) -> None:
        """Forgets the digests of an applied step."""
        for line in self:
            for inbox in line.inboxes:
                for number in range((step - 1) * self.in_shard, step * self.in_shard):
                    inbox.digests.pop(number, None)

    def shard(self, micro_batch: int) -> int:
        """Returns a micro-batch's shard."""
        return micro_batch // self.in_shard

    def started_again(self, of: m.Arrival | m.ForwardDone | m.BackwardDone | m.Sent) -> bool:
        """Whether an event's shard has restarted since the event."""
        return of.attempt < self.attempts[self.shard(of.micro_batch)]

    def progress(self, event: m.ForwardDone | m.BackwardDone | m.Sent) -> ShardProgress:
        """Returns the progress record of a result."""
        return self._lines[self.shard(event.micro_batch), event.stage]

    def inbox(self, event: m.Arrival) -> tuple[ShardProgress, Inbox] | None:
        """Returns the progress record and inbox for a tensor; None if no local stage expects it."""
        shard = self.shard(event.micro_batch)
        return self._inboxes.get((shard, type(event), event.node, event.sender, event.slot))

    def number(self, event: m.Arrival | m.ForwardDone | m.BackwardDone) -> int:
        """Returns the sequence number of an event's micro-batch within its shard."""
        return (event.step - 1) * self.in_shard + event.micro_batch % self.in_shard

    def where(self, line: ShardProgress, number: int) -> tuple[int, int]:
        """Returns the step and micro-batch of a sequence number."""
        step, place = divmod(number, self.in_shard)
        return step + 1, line.shard * self.in_shard + place
