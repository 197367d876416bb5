"""What a host is asked to do with a session: its next tokens, and which to generate."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field

from p2pnet.graph.stages import Stage
from p2pnet.hops.refusals import SESSION_EVICTED
from p2pnet.hops.tensors import Array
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
        targets: return `token_scores` instead; see `ForwardRequest.targets`.
    """

    item: BatchItem
    session: Session
    position: int
    top_logits: TopLogits = ALL_LOGITS
    generation: HostGeneration | None = None
    targets: Sequence[int] = ()


def evicted(stage: Stage, position: int) -> Failure:
    """The failure that makes a client resend all tokens of a session."""
    why = f"the session was evicted before token {position}: resend all tokens"
    return Failure(f"{stage.nodes[0]}: {why}", SESSION_EVICTED)
