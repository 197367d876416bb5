"""Text generation on the client: prefill of the prompt, then decoding token by token.

Hosts keep a KV cache for each session (`prefill_decode.py`), which is reused for prompts with a
common prefix.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.data import corpora
from p2pnet.data.fitting import reads_tokens
from p2pnet.errors import SpecError, TooLongError, UsageError, reraised
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import at_length
from p2pnet.graph.incremental_decoding import first_noncausal_node
from p2pnet.graph.training_mode import TOKEN_STEP
from p2pnet.hops.tensors import Array
from p2pnet.language.generation.prefill_decode import (
    TEXTS_MAX,
    KVCacheBudget,
    TextSession,
    Writing,
)
from p2pnet.language.text.encoding import too_long
from p2pnet.language.text.model_defaults import FIRST, LAST
from p2pnet.language.text.roles import leading_system_messages
from p2pnet.language.text.tokenizer import Tokenizer
from p2pnet.language.text.tool_calls import before_partial
from p2pnet.vnode.inference.sampling import Sampler, Sampling
from p2pnet.vnode.inference.sessions import SESSION_BYTES_MAX
from p2pnet.vnode.inference.top_logits import ALL_LOGITS, TopLogits, log_softmax

if TYPE_CHECKING:
    from p2pnet.language.generation.constrained_decoding import GrammarMatcher, Vocabulary
    from p2pnet.language.generation.draft_model import DraftModel

IDLE_MAX = 16  # idle sessions kept for prefix caching
BATCHED_TOP_K = 1024  # the top-k that limits sampling under continuous batching
BEGINNING = "\n"  # used if the prompt is empty
REPLY_SHARE = 0.25  # the fraction of the context kept free for the reply when truncating a chat
_FIRST_TURNS = 8  # the first step of the search when truncating a chat
STOP, LENGTH = "stop", "length"


@dataclass(frozen=True, slots=True)
class TokenLogprob:
    """A token with its logprob, and the top logprobs at its position.

    The logprob of a text's first token is None.
    """

    token: int
    logprob: float | None
    top: tuple[tuple[int, float], ...] = ()


@dataclass(frozen=True, slots=True)
class Piece:
    """A streamed piece of a reply.

    Attributes:
        text: often empty, as a token can be part of a character or of a stop sequence.
        tokens: the number of tokens generated so far.
        end: in the last piece, the finish reason: "stop", or "length" if the reply was cut off.
        stop: the stop sequence that ended the reply, if any.
        logprob: the token's logprob, if requested; in the last piece, that of the end token.
    """

    text: str
    tokens: int
    end: str = ""
    logprob: TokenLogprob | None = None
    stop: str = ""


class TextGenerator:
    """Generates text, logprobs and embeddings with one network.

    Args:
        together: allow continuous batching on the hosts. That raises throughput, but where torch
            computes, the last bits depend on the batch, and so occasionally does the text.
        draft_model: for speculative decoding.
        background: its texts are bulk work; see `TokenChunk`.

    Raises:
        UsageError: the network is not a language model.
    """

    def __init__(
        self,
        router: InferenceRouter,
        tokenizer: Tokenizer,
        *,
        together: bool = False,
        draft_model: DraftModel | None = None,
        background: bool = False,
    ) -> None:
        self.tokenizer = tokenizer
        self.context = context_of(router.graph)
        self._router = router
        self._together = together
        self._background = background
        self._draft_model = draft_model
        graph = router.graph
        cached = sum(map(graph.cache_bytes, graph.vnodes())) or 1
        # The budget assumes that one host has all VNodes. `_fixed` is recurrent state, in tokens.
        self._fixed = sum(map(graph.fixed_bytes, graph.vnodes())) // cached
        # A cache may have allocated twice its length.
        self._budget = KVCacheBudget(
            self._fixed + self.context + SESSION_BYTES_MAX // cached,
            self._fixed + min(self.context, TOKEN_STEP) // 2,
        )
        self._vocabulary: Vocabulary | None = None  # built at the first grammar
        self._idle: list[TextSession] = []  # the most recently used last
        self._embedding: list[TextSession] = []  # idle sessions, reused so that hosts keep no more

    def _new_session(self) -> TextSession:
        return TextSession(self._router, self._together, self._budget, background=self._background)

    async def write(
        self,
        prompt: Sequence[int],
        sampling: Sampling,
        *,
        begins: bool = False,
        continues: bool = False,
        endless: bool = False,
        top_logprobs: int | None = None,
    ) -> AsyncGenerator[Piece, None]:
        """Yields a piece for each generated token; the last piece has the finish reason.

        Args:
            begins: the output is a chat reply.
            continues: the prompt contains the start of that reply.
            endless: when the text exceeds the context, continue with its last half.
            top_logprobs: report each token's logprob, and this many top logprobs.

        Raises:
            TooLongError: the prompt exceeds the model's context.
            UsageError: the network refuses the prompt.
            UnreachableError: the network did not reply in time.
        """
        matcher = await self.check(sampling)
        decoder = self.tokenizer.decoder()
        if begins:
            decoder = self.tokenizer.reply_decoder(prompt, continues=continues)
        text, end, number, logprob = _StopDetector(sampling.stops), LENGTH, 0, None
        tokens = self.sample(prompt, sampling, matcher, endless, top_logprobs)
        async with aclosing(tokens):
            async for token, logprob in tokens:
                number += 1
                if token in self.tokenizer.ends:
                    end = STOP
                    break
                piece = text.feed(decoder.feed(token))
                if text.found:
                    yield Piece(piece, number, STOP, logprob, text.found)
                    return
                yield Piece(piece, number, logprob=logprob)
                logprob = None
                if matcher and matcher.complete:
                    end = STOP
                    break
        rest = text.feed(decoder.finish())
        rest, end = (rest, STOP) if text.found else (rest + text.held, end)
        yield Piece(rest, number, end, logprob, text.found)

    async def check(self, sampling: Sampling) -> GrammarMatcher | None:
        """Validates sampling parameters, and compiles their grammar; raises UsageError."""
        sampling.check()
        self._check_generates()
        return await asyncio.to_thread(self._matcher, sampling.form) if sampling.form else None

    async def text(
        self, prompt: Sequence[int], sampling: Sampling, **how: bool
    ) -> AsyncGenerator[str, None]:
        """Like `write`, but yields only the non-empty text."""
        async with aclosing(self.write(prompt, sampling, **how)) as pieces:
            async for piece in pieces:
                if piece.text:
                    yield piece.text

    async def sample(
        self,
        prompt: Sequence[int],
        sampling: Sampling,
        matcher: GrammarMatcher | None = None,
        endless: bool = False,
        top_logprobs: int | None = None,
    ) -> AsyncGenerator[tuple[int, TokenLogprob | None], None]:
        """Yields the tokens that `write` decodes, including the end token. Call `check` first."""
        if not endless:
            self.check_length(prompt)
        window = np.array(prompt, np.int64)
        suppressed = self.tokenizer.suppressed
        sampler = Sampler(replace(sampling, suppressed=suppressed), window.tolist(), matcher)
        # Request all logits only if needed: a large vocabulary takes long to transfer.
        if not self._together or sampling.bias or matcher:
            choice = ALL_LOGITS
        elif top_logprobs is None:
            choice = TopLogits(top_k=_effective_top_k(sampling) + len(suppressed))
        elif sampling.repetition != 1.0:  # this penalty applies to logits, not logprobs
            choice = ALL_LOGITS
        else:
            choice = TopLogits(top_logprobs=max(BATCHED_TOP_K, sampling.top_k) + len(suppressed))
        needs_logits = sampling.bias or matcher or top_logprobs is not None
        session = self._session_for(window)
        try:
            for left in range(sampling.tokens, 0, -1):
                if len(window) > self.context:
                    if not endless:
                        break
                    window = window[-max(1, self.context // 2) :]
                    session.restart()
                if self._together:
                    await self._budget.reserve(session, self._fixed + len(window))
                draft_model, ahead = None, self._budget.is_quiet
                if ahead and self._draft_model is not None and self._draft_model.follow(window):
                    draft_model = partial(self._draft_model.draft, sampler)
                generation = None if needs_logits else Writing(sampler, left, self.tokenizer.ends)
                logits = await session.read(
                    window, choice, ahead=ahead, draft_model=draft_model, generation=generation
                )
                token, logprob = sampler.choose(logits), None
                if top_logprobs is not None:
                    logprob = _token_logprob(log_softmax(logits), token, top_logprobs)
                yield token, logprob
                if token in self.tokenizer.ends:
                    break
                window = np.append(window, token)
        finally:
            self._keep(session)

    async def score(self, text: Sequence[int], count: int) -> list[TokenLogprob]:
        """The logprob of each token of a text, with the top `count` logprobs at its position.

        Raises:
            TooLongError: the text exceeds the model's context.
            UnreachableError: the network did not reply in time.
        """
        self._check_generates()
        self.check_length(text)
        session = self._new_session()
        found = [TokenLogprob(text[0], None)]
        try:
            await self._budget.reserve(session, len(text))
            async with aclosing(session.score(np.array(text, np.int64), count)) as parts:
                async for logprobs in parts:
                    following = zip(logprobs, text[len(found) :], strict=False)
                    found += [_token_logprob(row, token, count) for row, token in following]
        finally:
            self._keep(session)
        return found

    async def embed(self, text: Sequence[int]) -> Array:
        """A text's normalized embedding, float32 [values].

        Raises:
            UsageError: the model has no embeddings, or the text is too long.
            UnreachableError: the network did not reply in time.
        """
        pooling = self.tokenizer.pooling
        if (self.tokenizer.writes and not self._router.graph.hidden) or not pooling:
            raise UsageError(f"{self._router.graph.name} generates text and has no embeddings")
        self.check_length(text)
        tokens = np.array(text, np.int64)
        session = self._embedding.pop() if self._embedding else TextSession(self._router, False)
        try:
            await self._budget.reserve(session, len(tokens))
            hidden = await session.embed(tokens, last=pooling == LAST)
            hidden = hidden[:1] if pooling == FIRST else hidden
        finally:
            self._budget.release(session)
            self._embedding = [*self._embedding, session][-TEXTS_MAX:]
        found: Array = hidden.mean(axis=0, dtype=np.float64)
        return (found / max(float(np.linalg.norm(found)), 1e-12)).astype(np.float32)

    def _check_generates(self) -> None:
        if not self.tokenizer.writes:
            name = self._router.graph.name
            raise UsageError(
                f"{name} is an embedding model and cannot generate text: use /v1/embeddings"
            )

    def _matcher(self, grammar: str) -> GrammarMatcher:
        from p2pnet.language.generation import constrained_decoding

        if self._vocabulary is None:
            self._vocabulary = constrained_decoding.Vocabulary(self.tokenizer)
        return constrained_decoding.GrammarMatcher(self._vocabulary, grammar)

    def check_length(self, text: Sequence[int]) -> None:
        """Raises TooLongError if a text is longer than the model's context."""
        if len(text) > self.context:
            raise too_long(len(text), self.context)

    def _keep(self, session: TextSession) -> None:
        """Keeps a finished session, as the next prompt may share its prefix."""
        self._budget.release(session)
        session.end()
        if self._draft_model is not None:
            self._draft_model.rest()
        if session.tokens:
            self._idle = [*self._idle, session][-IDLE_MAX:]

    def _session_for(self, window: Array) -> TextSession:
        """The idle session with the longest common prefix, or a new one."""
        found = max(self._idle, key=lambda idle: idle.shared(window), default=None)
        if found is None or not found.shared(window):
            return self._new_session()
        self._idle.remove(found)
        return found


def recent(
    messages: Sequence[Mapping[str, Any]],
    tokenizer: Tokenizer,
    context: int,
    tools: Sequence[Mapping[str, Any]] = (),
    settings: Mapping[str, Any] = {},
) -> list[Mapping[str, Any]]:
    """Drops a conversation's oldest turns, so that it and a reply fit into the context.

    The leading system messages and the last turn always stay. The search starts from the end, so
    its cost depends on the context length and not on the conversation's length.
    """
    system = leading_system_messages(messages)
    turns = [place for place in range(system, len(messages)) if messages[place]["role"] == "user"]
    begins = [*turns[:0:-1], system] if turns else [system]  # from the shortest to the longest
    if turns and turns[0] > system:  # a greeting is dropped first
        begins.insert(-1, turns[0])

    def since(begin: int) -> list[Mapping[str, Any]]:
        return [*messages[:system], *messages[begin:]]

    def overflows(begin: int) -> bool:
        try:
            tokenizer.converse(
                since(begin), tools, settings, limit=int(context * (1 - REPLY_SHARE))
            )
        except TooLongError:
            return True
        return False

    fits, last = 0, len(begins) - 1
    while fits < last:  # exponential search
        probe = min(2 * fits + _FIRST_TURNS, last)
        if overflows(begins[probe]):
            return since(begins[bisect_left(begins, True, fits + 1, probe, key=overflows) - 1])
        fits = probe
    return since(begins[fits])


def context_of(graph: CompiledGraph) -> int:
    """A language model's context length in tokens; raises UsageError for other networks."""
    output = graph.tensor(graph.output).shape
    known = output[-1:] == (corpora.BYTE_TOKENS,) or graph.tokenizer
    if not reads_tokens(graph) or len(output) != 2 or output[0] != graph.part_tokens or not known:
        raise UsageError(
            f"network {graph.name} is not a language model over bytes: one has a single input of "
            f"tokens, int64[context], and returns logits, float32[context, {corpora.BYTE_TOKENS}]; "
            "others come from `p2pnet import`, to which --from-scratch gives random weights"
        )
    with reraised(SpecError, as_=UsageError, prefix=f"{graph.name} cannot be fed token by token"):
        at_length(graph, 1)
    if not graph.tokenizer and (node := first_noncausal_node(graph)):  # imported encoders are fine
        raise UsageError(
            f"{graph.name} cannot generate text, as {node} also looks at later tokens: use "
            "causal attention, as F.scaled_dot_product_attention with is_causal=True"
        )
    return graph.context_tokens


def _effective_top_k(sampling: Sampling) -> int:
    """The effective top-k: how many logits sampling needs."""
    if sampling.presence or sampling.frequency or sampling.repetition != 1.0:
        return max(BATCHED_TOP_K, sampling.top_k)
    return 1 if sampling.temperature == 0.0 else sampling.top_k or BATCHED_TOP_K


def _token_logprob(logprobs: Array, token: int, count: int) -> TokenLogprob:
    """A token's logprob and the top `count`, from the logprobs of the vocabulary."""
    first = np.argpartition(-logprobs, min(count, len(logprobs) - 1))[:count]
    first = first[np.argsort(-logprobs[first], kind="stable")]
    top = tuple((int(index), float(logprobs[index])) for index in first)
    return TokenLogprob(token, float(logprobs[token]), top)


@dataclass(slots=True)
class _StopDetector:
    """Detects stop sequences in streamed text, holding back what may be the start of one."""

    stops: Sequence[str]
    held: str = ""
    found: str = ""

    def feed(self, text: str) -> str:
        """Returns the text that can be emitted now."""
        if not self.stops:
            return text
        text = self.held + text
        places = [(place, stop) for stop in self.stops if (place := text.find(stop)) >= 0]
        if places:
            place, self.found = min(places)
            self.held = ""
            return text[:place]
        shown = before_partial(text, *self.stops)
        self.held = text[len(shown) :]
        return shown
