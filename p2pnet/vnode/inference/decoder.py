"""The interface through which a feature runs sessions: prefill and decode with KV caches."""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from p2pnet.graph.stages import Stage
from p2pnet.hops.tensors import Array
from p2pnet.v1 import vnode_pb2
from p2pnet.vnode.inference.batch_runner import Failure, Result
from p2pnet.vnode.inference.batching import BatchItem
from p2pnet.vnode.inference.sessions import EVICTED, Session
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


class Decoder(ABC):
    """Runs the VNodes of a sequence model on one host. `do_...` methods run in a compute worker.

    Attributes:
        captured_bytes, captured_bytes_max: the memory of its captured graphs, and its limit.
    """

    captured_bytes = 0
    captured_bytes_max = sys.maxsize

    @abstractmethod
    def do_compile(self, vnode: str) -> None:
        """Prepares a faster forward pass for a frozen VNode that was just loaded, if possible."""

    @abstractmethod
    def do_infer(
        self, nodes: Sequence[str], inputs: Mapping[tuple[str, int], Array], outputs: Sequence[str]
    ) -> list[Array]:
        """Like `InferenceRunner.do_infer`, with the faster forward passes."""

    @abstractmethod
    def do_continue(
        self,
        stage: Stage,
        wanted: Sequence[str],
        chunks: Sequence[SessionChunk],
        last: bool = False,
        hidden: bool = False,
        has_time: Callable[[], bool] = lambda: True,
    ) -> list[Result]:
        """Like `run_batch`, for the next chunks of sessions, whose caches it updates.

        Args:
            last: return the network's output only for the last token.
            hidden: return the last hidden state instead of the network's output.
            has_time: whether generation on this host may continue for another token.
        """

    @abstractmethod
    def do_time_decode(self) -> float:
        """Measures the seconds in which the runner's stages decode a token."""

    @abstractmethod
    def parse_generation(self, request: vnode_pb2.ForwardRequest, tokens: int) -> HostGeneration:
        """The generation that a request asks for after its `tokens` tokens; raises UsageError."""

    @abstractmethod
    def drop_captured(self) -> None:
        """Frees the captured graphs. May be called outside a compute worker."""


def evicted(stage: Stage, position: int) -> Failure:
    """The failure that makes a client resend all tokens of a session."""
    return Failure(f"{stage.nodes[0]}: {EVICTED} before token {position}: resend all tokens")
