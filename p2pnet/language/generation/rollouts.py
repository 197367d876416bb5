"""Samples groups of replies in this process, from a trainer's base and adapter weights.

A reply depends only on the weights, its prompt, its seed and the temperature: not on other replies,
the memory, the threads or the CPU. So a replay samples the same tokens. That also lets sequences
share their computation for as long as their tokens are equal: all prompts their common prefix, and
a group's replies the prompt and their first tokens.
"""

from __future__ import annotations

import hashlib
import math
import statistics
import struct
from collections import deque
from collections.abc import Collection, Generator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from p2pnet.base.units import CPU
from p2pnet.graph.catalogue.components import ADAPTER, SOFT_CAP
from p2pnet.graph.catalogue.sequences import BLOCK, HEAD_SIZE_MAX
from p2pnet.graph.catalogue.shapes import as_int
from p2pnet.graph.compiled import CompiledGraph, Node
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.tensors import LOSSY, Array

if TYPE_CHECKING:
    from p2pnet.compute.operations.kv_cache import KVCache
    from p2pnet.vnode.inference.decoder import Decoder
    from p2pnet.vnode.inference.runner import InferenceRunner

_REPLIES_MAX = 32  # in progress; larger batches are no faster
_CHUNK_TOKENS = 256  # of a prefill
_CAPTURED_SHARE = 8  # captured graphs get one in this many bytes
# Types that have kernels, or whose every value is one correctly rounded operation after another.
_DETERMINISTIC = frozenset((
    ADAPTER, SOFT_CAP, "Embedding", "TokenEmbedding", "PositionalEmbedding", "Linear", "TiedLinear",
    "GatedMLP", "Router", "Experts", "RotaryAttention", "MultiheadAttention", "KVProjection",
    "SharedKVAttention", "GatedDeltaNet", "RMSNorm", "LayerNorm", "GELU", "Sigmoid", "ReLU", "Add",
    "Mul", "Scale", "Narrow", "Concat", "Identity", "Dropout", "ShortConv",
))  # fmt: skip

_Caches = Mapping[str, "KVCache"]  # of one sequence, by node


class Reply(NamedTuple):
    """A reply's tokens, with its end token if any, and their logprobs at the temperature."""

    tokens: list[int]
    logprobs: Array


def why_not_deterministic(graph: CompiledGraph) -> str:
    """Why a network's rollouts could differ between CPUs; "" if they cannot. Needs no torch."""
    if not graph.is_frozen_sequence_model:
        return "it is not an adapter of a language model"
    for node in graph.nodes:
        if not _is_deterministic(node):
            return f"there is no deterministic kernel for {node.id} ({node.type})"
        if graph.codec_of(node.id) in LOSSY:
            return f"the output of {node.id} has a lossy codec"
    return ""


def _is_deterministic(node: Node) -> bool:
    config = node.config
    if node.type in ("Function", "Weighted"):
        return config["function"] in ("add", "sub", "mul")
    if node.type in ("RMSNorm", "LayerNorm"):
        return bool(config["elementwise_affine"] and config.get("bias", True))
    sizes = [as_int(config.get(key, 0)) for key in ("head_dim", "key_dim", "value_dim")]
    if node.type == "MultiheadAttention":
        sizes = [as_int(config["embed_dim"]) // as_int(config["num_heads"])]
    return node.type in _DETERMINISTIC and max(sizes) <= HEAD_SIZE_MAX


def why_not_here(runner: InferenceRunner) -> str:
    """Why this machine, with a runner's frozen VNodes, would sample other tokens; "" if not."""
    from p2pnet.compute.weights.quantized_kernels import has_kernels

    graph = runner.graph
    if runner.device != CPU:
        return "only CPUs sample the same tokens: start this node with --device auto"
    if not has_kernels():
        return "this node cannot run code that llvmlite compiles: install it, or allow that"
    if not all(runner.component(v).kernels for v in graph.vnodes() if graph.is_frozen(v)):
        return "this node has no memory left for its compiled kernels: raise --memory"
    from p2pnet.compute.backends.cpu.kernels.codegen import this_cpu

    return "this CPU has no FMA instructions: use a newer machine" if this_cpu().is_old else ""


def sample_groups(
    runner: InferenceRunner,
    prompts: Sequence[Sequence[int]],
    seeds: Sequence[Sequence[int]],
    *,
    temperature: float,
    max_tokens: Sequence[int],
    ends: Collection[int],
) -> Generator[float, None, list[list[Reply]]]:
    """Samples a reply for each of a prompt's 64-bit seeds, on `runner.cores` threads.

    It yields the share that is done after each forward pass, so that it can be paused or dropped.
    It needs the memory of one training pass, or else of a single reply. Ask `why_not_deterministic`
    and `why_not_here` first. Prompts must not be empty, and must fit into the context with their
    `max_tokens`.

    Raises:
        MalformedError: an invalid token, or logits with NaN or infinity.
    """
    groups = [[_Rollout(seed, [], []) for seed in some] for some in seeds]
    decoder, graph = runner.decoder, runner.graph
    room_bytes = mode_of(graph, graph.max_length).pass_bytes(graph.vnodes())
    decoder.captured_bytes_max = room_bytes // _CAPTURED_SHARE
    batch = _Batch(graph, decoder, temperature, ends)
    try:
        for _ in batch.run(prompts, groups, max_tokens, room_bytes - decoder.captured_bytes_max):
            yield statistics.fmean(
                1.0 if each.tokens and each.tokens[-1] in ends else len(each.tokens) / most
                for group, most in zip(groups, max_tokens, strict=True)
                for each in group
            )
    finally:
        decoder.drop_captured()
    return [[Reply(r.tokens, np.array(r.logprobs, np.float32)) for r in some] for some in groups]


def sample(logits: Array, temperature: float, draws: Sequence[float]) -> list[tuple[int, float]]:
    """A token and its logprob for each draw in [0, 1), by inverse transform sampling.

    The tokens are the same on every CPU: `exp` is a kernel, and a cumulative sum has only one
    order. Temperature 0 gives the likeliest token.
    """
    from p2pnet.compute.backends.cpu.kernels.elementwise import Elementwise, exp

    if not np.float32(temperature):
        return [(int(logits.argmax()), 0.0)] * len(draws)
    with np.errstate(over="ignore"):
        scaled = (logits - logits.max()) / np.float32(temperature)
    sums = np.cumsum(Elementwise(exp)(scaled), dtype=np.float64)
    tokens = np.searchsorted(sums[:-1], np.multiply(draws, sums[-1]), side="right")
    return [(int(token), float(scaled[token]) - math.log(sums[-1])) for token in tokens]


def draw(seed: int, position: int) -> float:
    """The uniform random number for a position in a reply."""
    digest = hashlib.sha256(struct.pack(">QQ", seed, position)).digest()
    return (int.from_bytes(digest[:8]) >> 11) / 2**53


class _Rollout(NamedTuple):
    seed: int
    tokens: list[int]
    logprobs: list[float]


@dataclass(frozen=True, slots=True)
class _Branch:
    """Unfinished replies whose tokens are equal so far. Each has `reply_bytes` reserved."""

    rollouts: Sequence[_Rollout]
    caches: _Caches
    max_tokens: int
    reply_bytes: int


class _Batch:
    """Continuous batching: groups join as soon as finished replies have made room."""

    def __init__(
        self,
        graph: CompiledGraph,
        decoder: Decoder,
        temperature: float,
        ends: Collection[int],
    ) -> None:
        self._graph, self._decoder, self._temperature, self._ends = (
            graph,
            decoder,
            temperature,
            ends,
        )
        self._nodes = [node.id for node in graph.nodes]
        self._branches: list[_Branch] = []

    def run(
        self,
        prompts: Sequence[Sequence[int]],
        groups: Sequence[Sequence[_Rollout]],
        max_tokens: Sequence[int],
        room_bytes: int,
    ) -> Generator[None]:
        prefix = common_prefix([prompt[:-1] for prompt in prompts])
        if 2 * self._reply_bytes(len(prefix)) > room_bytes:
            prefix = []
        room_bytes -= self._reply_bytes(len(prefix))
        shared = self._decoder.do_new_caches(self._nodes)
        yield from self._prefill(prefix, shared)
        waiting = deque(zip(prompts, groups, max_tokens, strict=True))
        while waiting:
            prompt, group, count = waiting.popleft()
            reply_bytes = self._reply_bytes(len(prompt) + count)
            if group[(most := max(1, room_bytes // reply_bytes)) :]:
                waiting.appendleft((prompt, group[most:], count))
            branch = _Branch(group[:most], {}, count, reply_bytes)
            while self._branches and not _fit([*self._branches, branch], room_bytes):
                self._decode()
                yield
            branch = replace(branch, caches=_copied(shared))
            for cache in branch.caches.values():
                cache.tokens_max = len(prompt) + count
            logits = yield from self._prefill(prompt[len(prefix) :], branch.caches)
            self._branches += self._advance(branch, logits)
        while self._branches:
            self._decode()
            yield

    def _reply_bytes(self, tokens: int) -> int:
        """The caches of a sequence, and its logits with their temporary copies."""
        graph = self._graph
        caches = graph.session_bytes(self._nodes, -(-tokens // BLOCK) * BLOCK)
        return caches + 12 * graph.tensor(graph.output).shape[-1]

    def _prefill(self, tokens: Sequence[int], caches: _Caches) -> Generator[None, None, Array]:
        """Returns the logits after the last token."""
        logits, size = np.empty(0), min(_CHUNK_TOKENS, self._graph.part_tokens)
        for begin in range(0, len(tokens), size):
            (logits,) = self._forward([tokens[begin : begin + size]], [caches])
            yield
        return logits

    def _decode(self) -> None:
        branches = self._branches
        tokens = [branch.rollouts[0].tokens[-1:] for branch in branches]
        logits = self._forward(tokens, [branch.caches for branch in branches])
        self._branches = [new for each in map(self._advance, branches, logits) for new in each]

    def _forward(self, tokens: Sequence[Sequence[int]], caches: Sequence[_Caches]) -> Array:
        from p2pnet.compute.operations.kv_cache import KVCacheBatch

        graph = self._graph
        inputs = dict.fromkeys(graph.consumers(*graph.inputs), np.array(tokens, np.int64))
        batch = {node: KVCacheBatch([each[node] for each in caches]) for node in caches[0]}
        (logits,) = self._decoder.do_infer(self._nodes, inputs, [graph.output], batch, last=True)
        return logits[:, 0]

    def _advance(self, branch: _Branch, logits: Array) -> list[_Branch]:
        """Samples the next tokens; returns a branch for each token after which replies continue."""
        draws = [draw(rollout.seed, len(rollout.tokens)) for rollout in branch.rollouts]
        sampled = sample(logits, self._temperature, draws)
        by_token: dict[int, list[_Rollout]] = {}
        for rollout, (token, logprob) in zip(branch.rollouts, sampled, strict=True):
            rollout.tokens.append(token)
            rollout.logprobs.append(logprob)
            if token not in self._ends and len(rollout.tokens) < branch.max_tokens:
                by_token.setdefault(token, []).append(rollout)
        return [
            replace(branch, rollouts=some, caches=_copied(branch.caches) if at else branch.caches)
            for at, some in enumerate(by_token.values())
        ]


def _fit(branches: Sequence[_Branch], room_bytes: int) -> bool:
    sizes = [branch.reply_bytes for branch in branches for _ in branch.rollouts]
    return len(sizes) <= _REPLIES_MAX and sum(sizes) <= room_bytes


def common_prefix(sequences: Sequence[Sequence[int]]) -> list[int]:
    """The tokens with which all sequences begin."""
    columns = takewhile(lambda column: len({*column}) == 1, zip(*sequences, strict=False))
    return [column[0] for column in columns]


def _copied(caches: _Caches) -> _Caches:
    return {
        node: replace(cache, keys=cache.keys.clone(), values=cache.values.clone())
        if cache.keys is not None and cache.values is not None
        else replace(cache)
        for node, cache in caches.items()
    }
