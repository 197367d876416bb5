"""The client's side of a session: chunked prefill and decode against the hosts' KV caches.

If a session is lost (a host failed, a new term began, or the cache was evicted), all tokens are
prefilled again. That takes time, but the text continues unchanged.
"""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import cast

import numpy as np

from p2pnet.base.driver import loop_time
from p2pnet.client.connection import RetryBudget
from p2pnet.client.inference.batched import NO_ACCESS
from p2pnet.client.inference.routing import (
    REQUEST_ID_BYTES,
    EvictedError,
    InferenceRouter,
    TokenChunk,
    TransientError,
)
from p2pnet.errors import RefusedError, UsageError
from p2pnet.hops.tensors import Array
from p2pnet.language.generation.speculative_decoding import Draft, Speculator
from p2pnet.v1 import vnode_pb2
from p2pnet.vnode.inference.sampling import Sampler
from p2pnet.vnode.inference.top_logits import TopLogits, log_softmax

TOKEN_GIVE_UP_S = 60.0  # per token
TEXTS_MAX = 16  # concurrent sequences; hosts keep a few sessions for each
SHORT_PREFIX = 128  # cached tokens that are not worth a busier host
REDUCED_S = 60.0  # the least time that the budget stays reduced after an eviction
# drafts up to that many tokens after a text
DraftFunction = Callable[[Array, int], Awaitable[Array]]


@dataclass(frozen=True, slots=True)
class Writing:
    """Lets a host sample a reply: at most `tokens` tokens, and none after one of `ends`."""

    sampler: Sampler
    tokens: int
    ends: Collection[int] = ()

    def to_proto(self, count: int) -> vnode_pb2.Generation:
        """The request to sample up to `count` of these tokens."""
        return self.sampler.to_proto(min(count, self.tokens), self.ends)


class KVCacheBudget:
    """Admission control for KV cache memory, so that sequences do not evict each other's caches.

    Sequences are admitted in order of arrival. If their total length is too large, the newest wait
    until others have ended. Each eviction halves the tokens that are admitted, for REDUCED_S and
    until the sequences of that moment have ended. On a slow host they take longer than any period.

    Args:
        tokens_max: the capacity of hosts with free memory.
        tokens_min: the capacity of every host.
    """

    def __init__(self, tokens_max: int, tokens_min: int = 0) -> None:
        self._tokens_max, self._tokens_min = tokens_max, tokens_min
        self._reduced, self._crowded_until = tokens_max, -math.inf
        self._taken: dict[object, int] = {}  # the oldest first
        self._crowded: set[object] = set()  # those that were there at the last eviction
        self._changed = asyncio.Event()

    async def reserve(self, text: object, tokens: int) -> None:
        """Waits until a sequence may have this many tokens. Call `release` even if cancelled."""
        self._taken[text] = tokens
        while not self._fits(text):
            self._changed.clear()
            await self._changed.wait()

    async def evicted(self, text: object) -> bool:
        """After an eviction, waits until the sequence fits; returns whether it had to wait."""
        if text not in self._taken or self.is_quiet:
            return False
        running = min(self._limit, sum(self._taken.values()))
        self._reduced = max(self._tokens_min, running // 2)
        self._crowded, self._crowded_until = set(self._taken), loop_time() + REDUCED_S
        must_wait = not self._fits(text)
        await self.reserve(text, self._taken[text])
        return must_wait

    def release(self, text: object) -> None:
        """Frees the share of a sequence that has ended."""
        self._crowded.discard(text)
        if self._taken.pop(text, None) is not None:
            self._changed.set()

    @property
    def is_quiet(self) -> bool:
        """Whether at most one sequence is running, so that hosts are not batching."""
        return len(self._taken) < 2

    @property
    def _limit(self) -> int:
        is_reduced = self._crowded or loop_time() < self._crowded_until
        return self._reduced if is_reduced else self._tokens_max

    def _fits(self, text: object) -> bool:
        total, number = 0, 0
        for other, tokens in self._taken.items():
            total, number = total + tokens, number + 1
            if other is text:
                break
        return number == 1 or (total <= self._limit and number <= TEXTS_MAX)


class TextSession:
    """Feeds a growing sequence to the network, and restarts the session if it is lost."""

    def __init__(
        self,
        router: InferenceRouter,
        together: bool,
        room: KVCacheBudget | None = None,
        *,
        background: bool = False,
    ) -> None:
        self._room = room
        self._is_running = False  # a chunk of the current text has been computed
        # for evictions since it last reached the text's end
        self._evictions: RetryBudget | None = None
        self._router = router
        self._graph = router.graph
        self._input = next(iter(router.graph.inputs))
        self._together = together
        self._background = background
        self._can_rewind = not any(map(router.graph.fixed_bytes, router.graph.vnodes()))
        self._session = b""
        self._cached = np.empty(0, np.int64)  # the tokens in the hosts' caches
        self._rows = np.empty((0, 0), np.float32)  # the last reply: logits by position, or tokens
        self._host_samples = True  # false once a host has returned logits instead of sampling
        self._speculator = Speculator()
        self._round_trip = (0, 0, 0.0)  # the last one: text length, extra tokens, seconds
        self._sessions = os.urandom(1)[0]  # a counter; each session uses other replicas

    @property
    def tokens(self) -> int:
        """The number of cached tokens."""
        return len(self._cached)

    def shared(self, window: Array) -> int:
        """The length of the text's prefix whose KV cache can be reused."""
        size = min(len(self._cached), len(window) - 1)  # at least one token is computed
        differs = np.flatnonzero(self._cached[:size] != window[:size])
        same = int(differs[0]) if len(differs) else max(size, 0)
        return same if self._can_rewind or same == len(self._cached) else 0

    def _begins_another_text(self, window: Array) -> bool:
        """Whether little more than a chat template's start would tie a new text to this host."""
        return not self._is_running and 0 < self.shared(window) < min(self.tokens, SHORT_PREFIX)

    def restart(self) -> None:
        """Starts a new session at the next `read`."""
        self._cached = self._cached[:0]

    def end(self) -> None:
        """Forgets the last reply, as the next text may need other logits."""
        self._rows, self._round_trip = self._rows[:0], (0, 0, 0.0)
        self._is_running, self._evictions = False, None

    async def embed(self, text: Array, *, last: bool) -> Array:
        """The last hidden states of a whole text: for each token, or only for the `last`."""
        patience, hidden = self._patience(), bool(self._graph.hidden)
        while True:
            if not self._session:
                self._begin_session()
            try:
                starts = range(0, len(text), self._graph.part_tokens)
                chunks = (TokenChunk(self._session, begin, last, hidden=hidden) for begin in starts)
                parts = [await self._send_chunk(text, chunk) for chunk in chunks]
            except TransientError as error:
                self._session = b""
                await self._router.wait_to_retry(patience, error)
            else:
                found: Array = np.concatenate(parts, axis=1)[0]
                return found[-1:] if last else found

    async def _send_chunk(self, text: Array, part: TokenChunk) -> Array:
        """Sends a chunk of a text; returns the network's output."""
        tokens = text[None, part.position : part.position + self._graph.part_tokens]
        try:
            return await self._router.try_once({self._input: tokens}, part)
        except RefusedError as error:
            if error.code == NO_ACCESS:
                raise
            raise UsageError(f"network {self._graph.name} refused the text: {error}") from None

    def _begin_session(self) -> None:
        self._sessions, self._host_samples = (self._sessions + 1) % 256, True
        self._session = os.urandom(REQUEST_ID_BYTES - 1) + bytes([self._sessions])

    async def read(
        self,
        window: Array,
        choice: TopLogits,
        *,
        ahead: bool,
        draft_model: DraftFunction | None = None,
        generation: Writing | None = None,
    ) -> Array:
        """The next token's logits, reduced to `choice`; or, as a scalar, the token itself.

        With `ahead`, the hosts also verify draft tokens, from prompt lookup or `draft_model`.
        Accepted tokens need no further round trip. Nor do tokens that a host with the whole model
        samples itself, which `writing` allows.
        """
        row = len(window) - 1 - len(self._cached)
        if -len(self._rows) <= row < 0 and np.array_equal(self._cached[: len(window)], window):
            return cast(Array, self._rows[row])
        if self._begins_another_text(window) and await self._router.should_move(self._session):
            self.restart()
        known, whole, patience = self.shared(window), window, self._patience()
        before, more, took_s = self._round_trip
        if took_s:
            self._speculator.record(more, known - before, took_s)
        is_decode, began_s, draft = known == len(window) - 1, loop_time(), Draft()
        if is_decode:
            room = min(self._graph.context_tokens - len(window), self._graph.part_tokens - 1)
            room = room if ahead and self._can_rewind else 0
            host = generation is not None and self._host_samples
            model = bool(draft_model and room)
            draft = self._speculator.draft(window, room, model=model, host=host)
            if draft_model is not None and draft.from_model:
                draft = Draft(await draft_model(window, draft.from_model))
                began_s = began_s if len(draft.tokens) else loop_time()
            whole = np.append(window, draft.tokens)
        while True:
            drafted = len(whole) - len(window)
            request = (
                None if generation is None or drafted else generation.to_proto(1 + draft.written)
            )
            found = await self._advance(
                whole, choice, patience, last=not drafted, drafted=drafted, generation=request
            )
            if found is None:
                is_decode, whole = False, window
            elif self.tokens >= len(whole):
                more = self.tokens - len(window)
                self._rows = found[-1 - more :]
                self._round_trip = len(window), more, loop_time() - began_s if is_decode else 0.0
                return cast(Array, self._rows[0])

    async def score(self, window: Array, count: int) -> AsyncGenerator[Array, None]:
        """Yields logprobs [positions, vocabulary], chunk by chunk.

        Only those of the actual next token and of the top `count` are valid.
        """
        self.restart()
        known, following, patience = 0, (*window[1:].tolist(), 0), self._patience()
        while known < len(window):
            end = self.tokens + self._graph.part_tokens
            choice = TopLogits(top_logprobs=max(1, count), next=following[self.tokens : end])
            logits = await self._advance(window, choice, patience)
            if logits is not None and self.tokens > known:  # a lost session starts over
                yield log_softmax(logits[known - self.tokens :])
                known, patience = self.tokens, self._patience()

    def _patience(self) -> RetryBudget:
        return RetryBudget(f"a reply from network {self._graph.name}", TOKEN_GIVE_UP_S)

    async def _back_off(self, error: TransientError) -> None:
        """Waits after an eviction, or texts on a full host would evict each other forever."""
        if self._room is not None and await self._room.evicted(self):
            self._evictions = None
        elif self._evictions is None:
            self._evictions = self._patience()
        else:  # the competing sequences belong to another client
            await self._router.wait_to_retry(self._evictions, error)

    async def _advance(
        self,
        window: Array,
        choice: TopLogits,
        patience: RetryBudget,
        *,
        last: bool = False,
        drafted: int = 0,
        generation: vnode_pb2.Generation | None = None,
    ) -> Array | None:
        """Feeds the next chunk of a text; returns the logits after each token, or after the `last`.

        The final `drafted` tokens and the one before them are fed even if they are cached, as their
        logits are needed. With `writing`, the result may be sampled tokens instead.

        Returns None if the session is lost; the next call then prefills from the first token.
        """
        known = min(self.shared(window), len(window) - 1 - drafted)
        if not known:
            self._begin_session()
        end = min(len(window), known + self._graph.part_tokens)
        part = TokenChunk(
            self._session,
            known,
            last=last and (self._together or self._graph.context > 0),
            together=self._together,
            choice=choice,
            generation=generation if self._host_samples and end == len(window) else None,
            background=self._background,
        )
        self._cached = self._cached[:0]  # until the reply arrives
        try:
            output = await self._send_chunk(window, part)
        except TransientError as error:
            if not known:  # otherwise retry at once, with a new session
                await self._router.wait_to_retry(patience, error)
            elif self._is_running and isinstance(error, EvictedError):
                await self._back_off(error)
            return None
        self._is_running = True
        if end == len(window):
            self._evictions = None
        found: Array = output[0]
        self._cached = window[:end] if found.ndim > 1 else np.append(window, found[:-1])
        if part.generation is not None:
            self._host_samples = found.ndim == 1
        return found
