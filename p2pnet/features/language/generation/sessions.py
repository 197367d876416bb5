"""Sessions in which hosts read texts: a sequence in pieces, with what they keep of earlier ones.

If a session is lost (a host failed, a new epoch began, or the cache was evicted), all tokens are
sent again. That is slower once, but the text goes on as it was.
"""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection
from dataclasses import dataclass

import numpy as np

from p2pnet.base.driver import loop_time
from p2pnet.client.connection import Patience
from p2pnet.client.inference.batched import NO_ACCESS
from p2pnet.client.inference.routing import REQUEST_ID_BYTES, NotReached, Part, Passes
from p2pnet.errors import RefusedError, UsageError
from p2pnet.features.language.generation.sampling import Sampler
from p2pnet.features.language.generation.speculative_decoding import Guess, Guesser
from p2pnet.hops.tensors import Array
from p2pnet.v1 import vnode_pb2
from p2pnet.vnode.inference.sessions import EVICTED
from p2pnet.vnode.inference.top_logits import TopLogits, log_softmax

TOKEN_GIVE_UP_S = 60.0  # per token
TEXTS_MAX = 16  # at a time: hosts keep a few sessions for each
CROWDED_S = 60.0
Small = Callable[[Array, int], Awaitable[Array]]  # guesses so many tokens, or fewer, after a text


@dataclass(frozen=True, slots=True)
class Writing:
    """How an answer goes on: with so many tokens at most, and none after one of `ends`."""

    sampler: Sampler
    tokens: int
    ends: Collection[int] = ()

    def told(self, count: int) -> vnode_pb2.Writing:
        """What a host needs to choose up to so many of them."""
        return self.sampler.told(min(count, self.tokens), self.ends)


class SessionRoom:
    """The memory of hosts for texts in progress, so that none makes another lose its place.

    Texts are served in the order of their arrival: if all together become too long, the newest
    ones wait until others have ended.

    Args:
        tokens_max: what hosts with free memory keep.
        tokens_min: what every host keeps; the limit for CROWDED_S after a cache was evicted.
    """

    def __init__(self, tokens_max: int, tokens_min: int = 0) -> None:
        self._tokens_max, self._tokens_min = tokens_max, tokens_min
        self._crowded_until = -math.inf
        self._taken: dict[object, int] = {}  # the oldest first
        self._changed = asyncio.Event()

    async def reserve(self, text: object, tokens: int) -> None:
        """Waits until a text can have so many tokens."""
        self._taken[text] = tokens
        while not self._fits(text):
            self._changed.clear()
            await self._changed.wait()

    async def evicted(self, text: object) -> bool:
        """A host had no memory for a text: waits until it fits, and says whether it had to."""
        if text not in self._taken or self.is_quiet:
            return False
        self._crowded_until = loop_time() + CROWDED_S
        must_wait = not self._fits(text)
        await self.reserve(text, self._taken[text])
        return must_wait

    def release(self, text: object) -> None:
        """The text has ended."""
        if self._taken.pop(text, None) is not None:
            self._changed.set()

    @property
    def is_quiet(self) -> bool:
        """Whether there is at most one text: hosts compute the next tokens of several together."""
        return len(self._taken) < 2

    def _fits(self, text: object) -> bool:
        total, number = 0, 0
        for other, tokens in self._taken.items():
            total, number = total + tokens, number + 1
            if other is text:
                break
        limit = self._tokens_min if loop_time() < self._crowded_until else self._tokens_max
        return number == 1 or (total <= limit and number <= TEXTS_MAX)


class TextSession:
    """Feeds a growing sequence to the network, and restarts lost sessions."""

    def __init__(self, passes: Passes, together: bool, room: SessionRoom | None = None) -> None:
        self._room = room
        self._is_running = False  # a part of the present text was computed
        self._evictions: Patience | None = None  # since it last reached the end of the text
        self._passes = passes
        self._graph = passes.graph
        self._input = next(iter(passes.graph.inputs))
        self._together = together
        self._goes_back = not any(map(passes.graph.fixed_bytes, passes.graph.vnodes()))
        self._session = b""
        self._seen = np.empty(0, np.int64)  # what the session has
        self._rows = np.empty((0, 0), np.float32)  # the logits after its last tokens, or tokens
        self._writes = True  # its host may choose tokens: it has not sent logits instead
        self._guesser = Guesser()
        self._journey = (0, 0, 0.0)  # the last one: tokens in the text, and after it; seconds
        self._sessions = os.urandom(1)[0]  # counts sessions: each uses other replicas

    @property
    def tokens(self) -> int:
        """The length of the session's text."""
        return len(self._seen)

    def shared(self, window: Array) -> int:
        """How many tokens at the beginning of a text the session has already."""
        size = min(len(self._seen), len(window) - 1)  # at least one is read
        differs = np.flatnonzero(self._seen[:size] != window[:size])
        same = int(differs[0]) if len(differs) else max(size, 0)
        return same if self._goes_back or same == len(self._seen) else 0

    def restart(self) -> None:
        """Starts a new session at the next `read`."""
        self._seen = self._seen[:0]

    def end(self) -> None:
        """Its text has ended: the next one may want other values."""
        self._rows, self._journey = self._rows[:0], (0, 0, 0.0)
        self._is_running, self._evictions = False, None

    async def embed(self, text: Array, *, last: bool) -> Array:
        """What the last layer takes for each token of a whole text, or for the last one."""
        patience, hidden = self._patience(), bool(self._graph.hidden)
        while True:
            if not self._session:
                self._begin_session()
            try:
                parts = [
                    await self._send_part(
                        text, begin, Part(self._session, begin, last, hidden=hidden)
                    )
                    for begin in range(0, len(text), self._graph.part_tokens)
                ]
            except NotReached as error:
                self._session = b""
                await self._passes.wait_to_retry(patience, error)
            else:
                found: Array = np.concatenate(parts, axis=1)[0]
                return found[-1:] if last else found

    async def _send_part(self, text: Array, begin: int, part: Part) -> Array:
        """What the network says to the next part of a text."""
        end = min(len(text), begin + self._graph.part_tokens)
        try:
            return await self._passes.try_once({self._input: text[None, begin:end]}, part)
        except RefusedError as error:
            if error.code == NO_ACCESS:
                raise
            raise UsageError(f"network {self._graph.name} refused the text: {error}") from None

    def _begin_session(self) -> None:
        self._sessions, self._writes = (self._sessions + 1) % 256, True
        self._session = os.urandom(REQUEST_ID_BYTES - 1) + bytes([self._sessions])

    async def read(
        self,
        window: Array,
        choice: TopLogits,
        *,
        ahead: bool,
        small: Small | None = None,
        writing: Writing | None = None,
    ) -> Array:
        """The logits [tokens] of the next token, as far as `choice` wants them; or that token [].

        To read `ahead`, hosts also compute what follows a guess, which a `small` model may make. If
        that is right, the next tokens need no journey. Nor do those that a host with the whole
        model chooses itself, as `writing` says.
        """
        row = len(window) - 1 - len(self._seen)
        if -len(self._rows) <= row < 0 and np.array_equal(self._seen[: len(window)], window):
            return self._row(row)
        known, whole, patience = self.shared(window), window, self._patience()
        before, more, took_s = self._journey
        if took_s:
            self._guesser.judge(more, known - before, took_s)
        goes_on, began_s, guess = known == len(window) - 1, loop_time(), Guess()
        if goes_on:
            room = min(self._graph.context_tokens - len(window), self._graph.part_tokens - 1)
            room = room if ahead and self._goes_back else 0
            host = writing is not None and self._writes
            guess = self._guesser.guess(window, room, small=bool(small and room), host=host)
            if small is not None and guess.small:
                guess = Guess(await small(window, guess.small))
                began_s = began_s if len(guess.tokens) else loop_time()
            whole = np.append(window, guess.tokens)
        while True:
            guessed = len(whole) - len(window)
            told = None if writing is None or guessed else writing.told(1 + guess.written)
            found = await self._advance(
                whole, choice, patience, last=not guessed, guessed=guessed, writing=told
            )
            if found is None:
                goes_on, whole = False, window
            elif self.tokens >= len(whole):
                more = self.tokens - len(window)
                self._rows = found[-1 - more :]
                self._journey = len(window), more, loop_time() - began_s if goes_on else 0.0
                return self._row(0)

    def _row(self, place: int) -> Array:
        found: Array = self._rows[place]
        return found

    async def score(self, window: Array, count: int) -> AsyncGenerator[Array, None]:
        """Yields the logarithms of probabilities [n, tokens] after each token, part by part.

        They are those of the token that follows, and of the `count` likeliest ones.
        """
        self.restart()
        known, following, patience = 0, (*window[1:].tolist(), 0), self._patience()
        while known < len(window):
            end = self.tokens + self._graph.part_tokens
            choice = TopLogits(likeliest=max(1, count), next=following[self.tokens : end])
            logits = await self._advance(window, choice, patience)
            if logits is not None and self.tokens > known:  # a lost session begins anew
                yield log_softmax(logits[known - self.tokens :])
                known, patience = self.tokens, self._patience()

    def _patience(self) -> Patience:
        return Patience(f"an answer of network {self._graph.name}", TOKEN_GIVE_UP_S)

    async def _make_way(self, error: NotReached) -> None:
        """Waits after an eviction: long texts on a full host would evict each other forever."""
        if self._room is not None and await self._room.evicted(self):
            self._evictions = None
        elif self._evictions is None:
            self._evictions = self._patience()
        else:  # the other texts are another client's
            await self._passes.wait_to_retry(self._evictions, error)

    async def _advance(
        self,
        window: Array,
        choice: TopLogits,
        patience: Patience,
        *,
        last: bool = False,
        guessed: int = 0,
        writing: vnode_pb2.Writing | None = None,
    ) -> Array | None:
        """Feeds the next part of a text; returns the logits after its tokens, or its last one.

        The last `guessed` tokens, and the one before, are fed even if the session has them already,
        as after a longer text that begins alike: what follows each is wanted. With `writing` it
        may return the tokens that follow the text.

        None: the session is lost, and a new one begins with the first token.
        """
        known = min(self.shared(window), len(window) - 1 - guessed)
        if not known:
            self._begin_session()
        end = min(len(window), known + self._graph.part_tokens)
        part = Part(
            self._session,
            known,
            last=last and (self._together or self._graph.context > 0),
            together=self._together,
            choice=choice,
            writing=writing if self._writes and end == len(window) else None,
        )
        self._seen = self._seen[:0]  # until the answer is here
        try:
            output = await self._send_part(window, known, part)
        except NotReached as error:
            if not known:  # otherwise first retry with a new session, at once
                await self._passes.wait_to_retry(patience, error)
            elif self._is_running and EVICTED in str(error):
                await self._make_way(error)
            return None
        self._is_running = True
        if end == len(window):
            self._evictions = None
        found: Array = output[0]
        self._seen = window[:end] if found.ndim > 1 else np.append(window, found[:-1])
        if part.writing is not None:
            self._writes = found.ndim == 1
        return found
