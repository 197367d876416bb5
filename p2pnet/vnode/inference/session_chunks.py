"""What a host is asked to do with a session: its next tokens, and which to generate."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field

from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.catalogue.sequences import BLOCK
from p2pnet.graph.stages import Stage
from p2pnet.hops.refusals import SESSION_EVICTED
from p2pnet.hops.tensors import Array
from p2pnet.v1.vnode_pb2 import Segment
from p2pnet.vnode.inference.batch_runner import Failure
from p2pnet.vnode.inference.batching import BatchItem
from p2pnet.vnode.inference.sessions import Session
from p2pnet.vnode.inference.top_logits import ALL_LOGITS, TopLogits


@dataclass(slots=True)
class HostGeneration:
    """Tokens that a host samples for its caller: at most `count`, and none after one of `ends`."""

    sample: Callable[[Array], int]
    count: int
    ends: Collection[int]
    tokens: list[int] = field(default_factory=list)

    def step(self, logits: Array) -> bool:
        """Samples the next token; returns whether another may follow."""
        self.tokens.append(self.sample(logits))
        return len(self.tokens) < self.count and self.tokens[-1] not in self.ends


@dataclass(frozen=True, slots=True)
class SessionChunk:
    """The next tokens of a session, starting at `position`.

    Attributes:
        top_logits: which of the network's logits to return.
        generation: return sampled tokens instead; only for a stage that is the whole network.
    """

    item: BatchItem
    session: Session
    position: int
    top_logits: TopLogits = ALL_LOGITS
    generation: HostGeneration | None = None


@dataclass(frozen=True, slots=True)
class Pack:
    """The next tokens of several sequences of a session; see `ForwardRequest.segments`."""

    item: BatchItem
    session: Session
    segments: Sequence[Segment]
    targets: Sequence[int]

    def capacity(self, context: int) -> int:
        """The tokens for which its KV caches have room, in a model with this context."""
        lengths = (each.position + each.tokens for each in self.segments)
        return sum(min(-(-length // BLOCK) * BLOCK, context) for length in lengths)

    def scored(self) -> list[tuple[int, int, Sequence[int]]]:
        """For each token that has a target: its index, that target, and its segment's choices."""
        choices = (each.choices for each in self.segments for _ in range(each.tokens))
        tokens = zip(range(len(self.targets)), self.targets, choices, strict=True)
        return [token for token in tokens if token[1] != IGNORED]


def evicted(stage: Stage, position: int) -> Failure:
    """The failure that makes a client resend all tokens of a session."""
    why = f"the session was evicted before token {position}: resend all tokens"
    return Failure(f"{stage.nodes[0]}: {why}", SESSION_EVICTED)
