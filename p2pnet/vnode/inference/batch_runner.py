"""Runs a batch of inference requests, in the compute thread.

Requests are concatenated along dimension 0, the samples, and the outputs are split again. That can
change the last bits (a matrix product of another height may add in another order), so it is done
only for inference, never for training.

A host that has a whole language model goes on with its texts itself, while nobody else waits for
it. Their tokens then need no journey each, and their scores none at all.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pnet.errors import MalformedError
from p2pnet.features.language.generation.sampling import Sampler
from p2pnet.graph.stages import Stage
from p2pnet.hops.tensors import Array
from p2pnet.vnode.inference.batching import ALL_LOGITS, EVICTED, BatchItem, Session, TopLogits

if TYPE_CHECKING:
    from p2pnet.vnode.training.stage_runner import StageRunner


@dataclass(frozen=True, slots=True)
class Failure:
    """Why a request failed; `bad_input`: a retry would fail too."""

    reason: str
    bad_input: bool = False


Result = dict[str, Array] | Failure  # outputs by node


def run_batch(
    hosted: StageRunner,
    stage: Stage,
    wanted: Sequence[str],
    parts: Sequence[BatchItem],
    caches: Mapping[str, Any] | None = None,
    *,
    last: bool = False,
    hidden: bool = False,
) -> list[Result]:
    """Runs a stage on a batch; returns each request's outputs of `wanted`.

    Raises ResourceError.
    """
    inputs = {
        (edge.node, edge.slot): _joined([part.tensors[place] for part in parts])
        for place, edge in enumerate(stage.inputs)
    }
    try:
        found = hosted.do_infer(stage.nodes, inputs, wanted, caches, last=last, hidden=hidden)
    except MalformedError as error:
        if caches is not None and len(parts) > 1:
            raise
        if len(parts) == 1:
            return [Failure(str(error), bad_input=True)]
        # Run them one by one, so that only the request with the invalid input fails.
        return [run_batch(hosted, stage, wanted, (part,))[0] for part in parts]
    results: list[Result] = []
    start = 0
    for part in parts:
        end = start + part.samples
        results.append({node: out[start:end] for node, out in zip(wanted, found, strict=True)})
        start = end
    return results


@dataclass(slots=True)
class HostGeneration:
    """The tokens that a host chooses for its caller: up to `count`, and none after an end."""

    sampler: Sampler
    count: int
    ends: frozenset[int]
    tokens: list[int] = field(default_factory=list)

    def goes_on(self, logits: Array) -> bool:
        """Chooses the next one; returns whether another may follow."""
        self.tokens.append(self.sampler.choose(logits))
        return len(self.tokens) < self.count and self.tokens[-1] not in self.ends


@dataclass(frozen=True, slots=True)
class SessionChunk:
    """The next part of a session, from its position.

    Attributes:
        choice: which values of the network's output are wanted.
        answer: its tokens are wanted instead of these; only of a stage that is the whole network.
    """

    part: BatchItem
    session: Session
    position: int
    choice: TopLogits = ALL_LOGITS
    answer: HostGeneration | None = None


def do_continue(
    hosted: StageRunner,
    stage: Stage,
    wanted: Sequence[str],
    turns: Sequence[SessionChunk],
    last: bool = False,
    hidden: bool = False,
    has_time: Callable[[], bool] = lambda: True,
) -> list[Result]:
    """Like `run_batch`, for sessions. Answers go on while all of them can, and it `has_time`."""
    from p2pnet.features.language.layers.kv_cache import KVCacheBatch

    each = [turn.session.caches or hosted.do_cache(stage.nodes) for turn in turns]
    for turn, caches in zip(turns, each, strict=True):
        for cache in caches.values():
            cache.tokens = turn.position
    joined = {node: KVCacheBatch([caches[node] for caches in each]) for node in each[0]}
    parts = [turn.part for turn in turns]
    try:
        results = run_batch(hosted, stage, wanted, parts, joined, last=last, hidden=hidden)
    except MalformedError:  # one by one, so that only the part with the invalid input fails
        return [
            do_continue(hosted, stage, wanted, (turn,), last, hidden, has_time)[0]
            if _earliest(turn.session.caches or {}) <= turn.position
            else evicted(stage, turn.position)
            for turn in turns
        ]
    output = hosted.graph.output
    made = [it for it in results if isinstance(it, dict) and output in it]
    if made:  # all have it, or none
        outputs = _write(hosted, stage, turns, [it[output] for it in made], joined, has_time)
        for result, array in zip(made, outputs, strict=True):
            result[output] = array
    for turn, caches in zip(turns, each, strict=True):
        turn.session.caches = caches
        turn.session.size_bytes = sum(cache.size_bytes for cache in caches.values())
        turn.session.earliest = _earliest(caches)
    return results


def _write(
    hosted: StageRunner,
    stage: Stage,
    turns: Sequence[SessionChunk],
    outputs: Sequence[Array],
    caches: Mapping[str, Any],
    has_time: Callable[[], bool],
) -> list[Array]:
    """What each turn wants of the network's output: some values, or the tokens that follow."""
    answers = [turn.answer for turn in turns if turn.answer is not None]
    while True:
        chosen = [turn.choice.of(it) for turn, it in zip(turns, outputs, strict=True)]
        going = [
            turn.answer is not None and turn.answer.goes_on(it[0, -1])
            for turn, it in zip(turns, chosen, strict=True)
        ]
        if not all(going) or not has_time():
            break
        tokens = np.array([answer.tokens[-1:] for answer in answers], np.int64)
        inputs = {(edge.node, edge.slot): tokens for edge in stage.inputs}
        try:
            (found,) = hosted.do_infer(
                stage.nodes, inputs, [hosted.graph.output], caches, last=True
            )
        except MalformedError:  # whose token it is learns that with the next part
            break
        outputs = [row[None] for row in found]
    return [
        it if turn.answer is None else np.array([turn.answer.tokens], np.int64)
        for turn, it in zip(turns, chosen, strict=True)
    ]


def _earliest(caches: Mapping[str, Any]) -> int:
    """The first position from which a session can go on."""
    return max((cache.earliest for cache in caches.values()), default=0)


def evicted(stage: Stage, position: int) -> Failure:
    return Failure(f"{stage.nodes[0]}: {EVICTED} before token {position}: resend all tokens")


def _joined(arrays: Sequence[Any]) -> Array:
    joined: Array = arrays[0] if len(arrays) == 1 else np.concatenate(arrays)
    return joined
